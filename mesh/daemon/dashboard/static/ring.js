// The way of a token: the ring of a job's stages, and what each stage and link took for each token of the last answer.
import { html, useEffect, useRef, useState } from "/page/vendor/htm-preact.js";
import { Rings, serves } from "/page/rings.js";
import { colour, ms, narrowed, shortened } from "/page/words.js";

/** The picture, in its own units. */
const [WIDTH, HEIGHT, RADIUS] = [310, 206, 72];
/** Up to so many stages have their site's name on the picture. */
const NAMED = 8;
/** A faster trip could not be followed by eye. */
const MIN_TRIP_MS = 400;
/** The height of the chart of passes, and the least number of columns that its width is divided into. */
const [CHART, MIN_COLUMNS] = [48, 24];

const name = (shard) => `${shard.site}/${shard.device}`;

/** The ring on which a pass has run, if the job still has it. A pass names rank 0 of each stage, and a later plan may have the same shards in another order. */
function ringOf(rings, pass) {
  const holds = (stage, i) => stage.shards.some((shard) => name(shard) === pass.stages[i].device);
  return pass && rings.find(({ stages }) => stages.length === pass.stages.length && stages.every(holds));
}

/** The stages in the order of the ring, with the times of `pass` in ms. Without a pass, those of the first ring that serves. */
function way(rings, pass) {
  const planned = (pass ? ringOf(rings, pass) : rings.find(serves) ?? rings[0])?.stages;
  const devices = pass?.stages.map((each) => each.device) ?? planned?.map((stage) => name(stage.shards[0])) ?? [];
  return devices.map((device, i) => {
    const [stage, times] = [planned?.[i], pass?.stages[i]];
    const link = pass?.links.find((each) => each.from === device);
    return {
      site: device.split("/")[0],
      shards: stage?.shards ?? [{ site: device.split("/")[0] }],
      layers: stage && `layers ${stage.start}–${stage.end - 1}`,
      stage_ms: times && 1000 * (times.waiting_s + times.compute_s + times.network_s),
      link_ms: link && 1000 * link.seconds,
    };
  });
}

const sitesAt = (stop) => [...new Set(stop.shards.map((shard) => shard.site))].join(" + ");

const total = (stops) => stops.reduce((sum, stop) => sum + (stop.stage_ms ?? 0) + (stop.link_ms ?? 0), 0);

export function Ring({ rings, passes, running }) {
  /** The number of the pass that the reader has chosen; otherwise the last one is shown. */
  const [chosen, setChosen] = useState(null);
  useEffect(() => setChosen(null), [running]);
  const pass = passes.find((each) => each.number === chosen) ?? passes.at(-1);
  const stops = way(rings, pass);
  return html`<aside id="ring" aria-labelledby="ring-title">
    <h2 id="ring-title">The way of a token</h2>
    ${stops.length === 0 ? html`<p class="quiet">Once a model is served, this shows the sites that each token passes.</p>` : html`
      <${Circle} ...${{ stops, pass }} />
      <p class="token">${pass
        ? html`<span class="quiet">${pass.number === 1 ? "the prompt, and" : "for"}</span> <samp>${shortened(pass.text.replaceAll("\n", "↵"), 40).trim() || " "}</samp>`
        : html`<span class="quiet">${stops.length > 1 ? "Each token passes these sites in turn." : stops[0].shards.length > 1 ? `${stops[0].shards.length} shards compute every layer together.` : "One device computes every layer."}</span>`}</p>
      <ol class="way">${stops.map((stop, i) => html`<li key=${i} class=${colour(stop.site)}>
        <div class="stop"><span><i class="dot"></i><b>${sitesAt(stop)}</b> <small>${stop.layers}</small></span>${pass && html`<data>${ms(stop.stage_ms)} ms</data>`}</div>
        ${stop.shards.length > 1 && stop.shards.map((shard) => html`<div class="shards ${colour(shard.site)}"><span><i class="dot"></i>shard at ${shard.site}/${shard.device}</span></div>`)}
        ${stops.length > 1 && html`<div class="leg"><span>${i + 1 < stops.length ? "on" : "back"} to ${stops[(i + 1) % stops.length].site}</span>${stop.link_ms != null && html`<data>${ms(stop.link_ms)} ms</data>`}</div>`}
      </li>`)}</ol>
      ${passes.length > 1 && html`<${Passes} ...${{ rings, passes, pass }} choose=${setChosen} />`}`}
    <${Rings} rings=${rings} answered=${ringOf(rings, pass)} />
  </aside>`;
}

function Circle({ stops, pass }) {
  const token = useRef(null);
  const trip = useRef(null);
  const degrees = (i) => (360 * i) / stops.length;
  const at = (i, radius) => [radius * Math.sin((degrees(i) * Math.PI) / 180), -radius * Math.cos((degrees(i) * Math.PI) / 180)];
  useEffect(() => {
    const whole = total(stops);
    if (!pass || !whole || trip.current?.playState === "running" || matchMedia("(prefers-reduced-motion: reduce)").matches) return;
    // The token rests at each stage and moves along each link, for the share of the time that each took.
    let spent = 0;
    const frame = (i, more = 0) => ({ transform: `rotate(${degrees(i)}deg)`, opacity: 1, offset: Math.min(1, (spent += more) / whole) });
    const frames = [frame(0), ...stops.flatMap((stop, i) => [frame(i, stop.stage_ms), frame(i + 1, stop.link_ms)]), frame(stops.length, whole)];
    trip.current = token.current.animate(frames, Math.max(MIN_TRIP_MS, pass.number > 1 ? whole : 0));
  }, [pass?.number]);
  return html`<svg class="circle" viewBox="${-WIDTH / 2} ${-HEIGHT / 2} ${WIDTH} ${HEIGHT}" role="img" aria-label=${`A ring over ${stops.map(sitesAt).join(", ")}`}>
    <circle class="track" r=${RADIUS} />
    ${stops.map((stop, i) => {
      const [[x, y], [nameX, nameY]] = [at(i, RADIUS), at(i, RADIUS + 21)];
      // The shards of a stage stand side by side along the ring, in the room that the stage has.
      const [size, count] = [stops.length > NAMED ? 5 : 10, stop.shards.length];
      const step = Math.min((0.34 * size * stops.length) / RADIUS, 0.6 / count);
      const anchor = Math.abs(x) < 1 ? "middle" : x > 0 ? "start" : "end";
      return html`<g key=${i}>
        <path class="arrow" d="M-4 -5 5 0 -4 5z" transform="rotate(${degrees(i + 0.5)}) translate(0 ${-RADIUS})" />
        ${stop.shards.map((shard, rank) => {
          const [cx, cy] = at(i + step * (rank - (count - 1) / 2), RADIUS);
          return html`<circle class="shard-dot ${colour(shard.site)}" ...${{ cx, cy, r: size }} />`;
        })}
        ${stops.length <= NAMED && html`<text x=${nameX - 0.1 * x} y=${nameY + 4} text-anchor=${anchor}>${narrowed(sitesAt(stop), anchor === "middle" ? RADIUS * (stops.length > 4 ? 1.2 : 3) : WIDTH / 2 - Math.abs(nameX - 0.1 * x) - 8, 12)}</text>`}
      </g>`;
    })}
    <g class="traveller" ref=${token}><circle cy=${-RADIUS} r="5" /></g>
    ${pass && html`<text class="total" y="3" text-anchor="middle">${ms(total(stops))} ms</text><text class="unit" y="21" text-anchor="middle">once round</text>`}
  </svg>`;
}

/** A column for each pass, stacked by stage and link. The first has the whole prompt in it, and may be scaled down. */
function Passes({ rings, passes, pass, choose }) {
  const ways = passes.map((each) => way(rings, each));
  const longest = Math.max(...ways.filter((_, i) => passes[i].number > 1).map(total)) || 1;
  return html`<div class="passes">
    <svg viewBox="0 0 ${Math.max(MIN_COLUMNS, passes.length)} ${CHART}" preserveAspectRatio="none" aria-hidden="true">
      ${ways.map((stops, x) => {
        const scale = CHART / Math.max(longest, total(stops));
        let y = CHART;
        const bar = (kind, value = 0) => html`<rect class=${kind} x=${x + 0.1} width="0.8" y=${(y -= scale * value)} height=${scale * value} />`;
        return html`<g key=${passes[x].number} class=${passes[x] === pass ? "chosen" : ""} onPointerEnter=${() => choose(passes[x].number)}>
          <rect class="column" x=${x} width="1" height=${CHART} />
          ${stops.map((stop) => [bar(colour(stop.site), stop.stage_ms), bar("travel", stop.link_ms)])}
        </g>`;
      })}
    </svg>
    <input type="range" aria-label="Token" min=${passes[0].number} max=${passes.at(-1).number} value=${pass.number}
      aria-valuetext=${`${pass.text}, ${ms(total(way(rings, pass)))} ms`} onInput=${(event) => choose(Number(event.target.value))} />
    <small>A column for each recent token. Colours are sites, grey is the way between them.</small>
  </div>`;
}
