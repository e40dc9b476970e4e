// The mesh: sites on a map or as far apart as their round trips, their devices, and every measured link.
import { html, useEffect, useLayoutEffect, useMemo, useRef, useState } from "/page/vendor/htm-preact.js";
import { distances, fit, place, rttOf } from "/page/graph.js";
import { HIGH, labels } from "/page/labels.js";
import { Rings, ringsOf, serves, sitesOf } from "/page/rings.js";
import { Pause, useRights } from "/page/site.js";
import { State, Table, Ticked, ago, amount, bytes, called, colour, condition, dated, ended, large, ms, narrowed, none, part, some } from "/page/words.js";

/** Pixels: the highest picture, and its margin, which has room for half a name. */
const [HIGHEST, MARGIN] = [340, 44];
/** Up to so many sites every link has its figure on the picture; up to so many each has its name. */
const LABELLED = 6;
const NAMED = 12;
/** A name on the picture. The table has all of it. */
const short = (site) => narrowed(site, 130, HIGH);

const lends = ({ state }) => ["online", "silent", "unknown"].includes(state);

export function Mesh({ here, problems, sites, links, jobs, live, details, counts, received, moment, shownJob, showJob, chosen, choose, replaying }) {
  const controls = useRights().may_pause && !replaying;
  const devices = sites.filter(lends).flatMap((site) => site.devices);
  const rings = ringsOf(live.find((job) => job.job === shownJob), details[shownJob]?.plan);
  const online = sites.some(({ state }) => state === "unknown") ? `${some(sites.length, "site")} last seen` : `${sites.filter(({ state }) => state === "online").length} of ${some(sites.length, "site")} online`;
  const sum = (name) => devices.reduce((all, device) => all + device[name], 0);
  return html`<section id="mesh" aria-labelledby="mesh-title">
    <header><h2 id="mesh-title">Sites</h2>
      <span class="quiet">${online}, ${some(devices.length, "device")} lent${devices.length > 0 && `, ${part(sum("free_bytes"), sum("memory_bytes"))} free`}</span></header>
    ${problems.length > 0 && html`<ul aria-label="Problems">${problems.map(({ where, cause, found, advice }) => html`<li key=${`${where} ${found}`}>
      <span class="error"><b>${where}</b> ${found}</span>: <${Ticked} text=${advice} /></li>`)}</ul>`}
    <${Graph} ...${{ sites, links, rings: rings.filter(serves), chosen, choose }} />
    ${live.length > 1 && html`<div class="row rings" role="group" aria-label="The job on the picture"><span class="quiet">Arrows of</span>
      ${live.map((job) => html`<button key=${job.job} type="button" class="small" aria-pressed=${job.job === shownJob} onClick=${() => showJob(job.job)}>${called(job)}</button>`)}</div>`}
    <${Rings} rings=${rings} />
    <${Sites} ...${{ here, sites, jobs, counts, chosen, choose, controls }} />
    <${Paths} ...${{ links, chosen }} />
    ${sites.length > 1 && html`<${Links} ...${{ links, received, moment, chosen }} />`}
  </section>`;
}

/**
 * The sites on a `map`, where one is shown: by default if every live site has a location. `toggle` changes that, and is
 * null if no site has one.
 */
function useMap(sites, width) {
  const [module, setModule] = useState(null);
  const [preferred, setPreferred] = useState(null);
  const located = new Map(sites.filter(({ location }) => location).map(({ site, location }) => [site, location]));
  const wanted = located.size > 0 && (preferred ?? sites.every(({ location }) => location !== null));
  useEffect(() => {
    if (wanted) import("/page/map.js").then(setModule, () => setPreferred(false)); // the peer may be gone
  }, [wanted]);
  const map = useMemo(() => (wanted ? module?.project(located, width, HIGHEST, MARGIN) : null), [wanted, module, width, JSON.stringify([...located])]);
  return { map, toggle: located.size > 0 ? () => setPreferred(!wanted) : null };
}

function Graph({ sites, links, rings, chosen, choose }) {
  const former = useRef(new Map());
  const frame = useRef(null);
  const [width, setWidth] = useState(480);
  useLayoutEffect(() => {
    // While a window changes its size, the frame may be narrower than the margins.
    const measure = () => setWidth(Math.max(3 * MARGIN, frame.current.clientWidth));
    measure(); // before the first paint, or the picture would stick out of a phone's screen for a moment
    const size = new ResizeObserver(measure);
    size.observe(frame.current);
    return () => size.disconnect();
  }, []);
  const rtts = distances(links);
  // A site that is lost stays where it was.
  const known = useRef(new Map());
  known.current = new Map([...known.current, ...rtts]);
  const names = sites.map((each) => each.site);
  // Small changes of a round trip move nothing.
  const shape = JSON.stringify([names, [...known.current].map(([pair, rtt]) => [pair, Math.round(8 * Math.log2(rtt + 1))])]);
  const placed = useMemo(() => (former.current = place(names, known.current, former.current)), [shape]);
  const fitted = useMemo(() => fit(placed, width, HIGHEST, MARGIN), [placed, width]);
  const { map, toggle } = useMap(sites, width);
  const { at, height } = map ?? fitted;
  const missing = names.filter((name) => !at.has(name));
  const ways = rings.map(({ stages }) => stages.map((stage) => stage.shards[0].site)).filter((way) => way.length > 1);
  // Two rings may share a hop.
  const hops = [...new Set(ways.flatMap((way) => way.map((site, i) => `${site} ${way[(i + 1) % way.length]}`)))].map((hop) => hop.split(" "));
  const inRing = (a, b) => hops.some(([from, to]) => (from === a && to === b) || (from === b && to === a));
  const pairs = [...rtts].map(([pair, rtt]) => [...pair.split(" "), rtt]);
  const drawn = ([a, b]) => at.has(a) && at.has(b) && (names.length <= LABELLED || a === chosen || b === chosen || inRing(a, b));
  const named = ({ site, state }) => names.length <= NAMED || site === chosen || rings.flatMap(sitesOf).includes(site) || state === "offline";
  const radius = map ? 5 : 9;
  const written = labels(at, { radius, width, sparse: Boolean(map), text: short },
    sites.filter((site) => at.has(site.site) && named(site)).map(({ site }) => site).sort((a, b) => (b === chosen) - (a === chosen)),
    pairs.filter((pair) => drawn(pair) && (names.length <= LABELLED || inRing(...pair))).map(([a, b, rtt]) => [a, b, ms(rtt)]));
  return html`<figure class="graph" ref=${frame}>
    <svg width=${width} height=${height} role="img" aria-label=${map ? "Sites on a map" : "Sites, as far apart as their round trips"}>
      ${map && html`<path class="land" d=${map.land} />`}
      <defs><marker id="arrow" viewBox="0 0 8 8" refX=${radius + 6} refY="4" markerWidth="5" markerHeight="5" orient="auto">
        <path d="M0 0 8 4 0 8z" /></marker></defs>
      ${pairs.filter(drawn).map(([a, b]) => html`<line key=${`${a} ${b}`} class="link" ...${ends(at, a, b)} />`)}
      ${hops.filter(([a, b]) => a !== b && at.has(a) && at.has(b)).map(([a, b]) => html`<line key=${`${a}>${b}`} class="hop" marker-end="url(#arrow)" ...${ends(at, a, b)} />`)}
      ${written.figures.map(({ text, ...where }) => html`<text class="rtt" ...${where}>${text}</text>`)}
      ${sites.filter(({ site }) => at.has(site)).map((site) => {
        const [x, y] = at.get(site.site);
        return html`<g key=${site.site} class="site ${site.state} ${site.site === chosen ? "chosen" : ""}" onClick=${() => choose(site.site)}>
          <circle class=${colour(site.site)} cx=${x} cy=${y} r=${radius} />
          <title>${site.site}</title>
          ${written.names.has(site.site) && html`<text ...${written.names.get(site.site)}>${short(site.site)}</text>`}
        </g>`;
      })}
    </svg>
    <figcaption>Round trips in ms, measured.${hops.length ? " Arrows: the way of a token." : ""}
      ${missing.length > 0 && ` No location: ${missing.join(", ")}.`}
      ${toggle && html` <button type="button" class="link" onClick=${toggle}>${map ? "Hide map" : "Show map"}</button>`}
    </figcaption>
  </figure>`;
}

function ends(at, a, b) {
  const [[x1, y1], [x2, y2]] = [at.get(a), at.get(b)];
  return { x1, y1, x2, y2 };
}

function Sites({ here, sites, jobs, counts, chosen, choose, controls }) {
  const since = (site) => (site.state === "asleep" ? site.power?.seen_at : site.offline_since) || null;
  const lines = (site, line) => (site.devices.length ? site.devices.map((device) => html`<div key=${device.name}>${line(device)}</div>`) : none);
  return html`<${Table} kind="sites" columns=${["site", "state", "region", "devices", "load", ">free memory", ">"]} rows=${sites.map((site) => ({
    key: site.site,
    chosen: site.site === chosen,
    cells: [
      html`<button type="button" class="name" aria-pressed=${site.site === chosen} onClick=${() => choose(site.site)}>
        <i class="dot ${colour(site.site)}"></i>${site.site}</button>${site.site === here.site && html` <small>here</small>`}`,
      html`<${State} of=${site.state} />${since(site) && ` since ${dated(since(site))}`}${site.cause && html` <small>${site.cause}</small>`}${site.power?.awake_for && html`<br /><small>awake because ${site.power.awake_for}</small>`}`,
      html`${site.region || none}${site.price_per_hour > 0 && html`<br /><small>${amount(site.price_per_hour)} an hour</small>`}`,
      lines(site, (device) => html`${device.processor} <small>${device.name}</small><br />${speed(device)}`),
      lines(site, (device) => html`<span class="load">${load(`${site.site}/${device.name}`, jobs, counts)}</span>${idle(site, device)}`),
      lines(site, (device) => (lends(site) ? html`<${Memory} ...${device} />` : `${bytes(device.memory_bytes)}, not lent`)),
      controls && site.site === here.site && site.devices.length > 0 && html`<${Pause} site=${site} />`,
    ],
  }))} />`;
}

function Memory({ name, free_bytes: free, memory_bytes: all }) {
  return html`${part(free, all)}<progress class="gauge" aria-label=${`Memory in use of ${name}`} max=${all} value=${all - free}></progress>`;
}

function speed(device) {
  const best = Object.entries(device.flops).sort((a, b) => b[1] - a[1])[0];
  const parts = [best && large(best[1], "FLOP/s"), device.bandwidth && large(device.bandwidth, "B/s")];
  if (device.preliminary) parts.push("not calibrated yet");
  if (device.slowdown > 1.05) parts.push(`slowed ${device.slowdown} times`);
  return html`<small>${parts.filter(Boolean).join(", ")}</small>`;
}

/** The jobs that hold memory of a device, `site/name`, and the requests that those compute now. */
function load(device, jobs, counts) {
  const there = jobs.filter((job) => !ended(job) && condition(job) !== "waiting" && job.held[device] > 0);
  const running = there.reduce((sum, { job }) => sum + (counts[job]?.running ?? 0), 0);
  return there.length ? `${some(there.length, "job")}, ${running ? some(running, "request") : "idle"}` : "no job";
}

/** The workers of a device that no ring uses. */
function idle({ idle_workers: all = [] }, { name }) {
  const there = all.filter(({ device }) => device.split("#")[0] === name);
  const size = there.reduce((sum, each) => sum + each.memory_bytes, 0);
  return there.length > 0 && html`<br /><small>${some(there.length, "idle worker")}, ${bytes(size)} that count as free</small>`;
}

function Links({ links, received, moment, chosen }) {
  const since = Math.max(0, moment - received);
  return html`<details class="links"><summary>Links of ${chosen}</summary><${Table}
    columns=${["link", ">round trip ms", ">spread", ">loss", ">bandwidth", "transport", "path", ">measured"]}
    rows=${links.filter((link) => link.from === chosen || link.to === chosen).map((link) => ({ key: `${link.from} ${link.to}`, cells: [
      `${link.from} → ${link.to}`,
      ms(rttOf(link)),
      ms(link.jitter_ms),
      link.loss == null ? none : `${(100 * link.loss).toFixed(link.loss ? 1 : 0)} %`,
      link.bandwidth == null ? none : large(link.bandwidth, "B/s"),
      link.transport || none,
      pathOf(link),
      link.age_s == null ? none : ago(link.age_s + since),
    ] }))} /></details>`;
}

/** Recordings of 0.1.0 have no `path`. */
function pathOf(link) {
  if (link.via) return `relayed via ${link.via}`;
  return !link.reachable || link.path === "none" ? "cut" : link.path ?? "direct";
}

/** Why the chosen site's pairs have their paths. Nothing while all are direct, and as good as they can be. */
function Paths({ links, chosen }) {
  const others = new Map(links.filter((link) => link.why && (link.from === chosen || link.to === chosen))
    .map((link) => [link.from === chosen ? link.to : link.from, link]));
  if ([...others.values()].every((link) => link.path === "direct" && !link.advice)) return null;
  return html`<${Table} caption="Paths of ${chosen}" columns=${["to", "path", "why", "what would make it better"]}
    rows=${[...others].map(([other, link]) => ({ key: other, cells: [other, pathOf(link), link.why, link.advice || none] }))} />`;
}
