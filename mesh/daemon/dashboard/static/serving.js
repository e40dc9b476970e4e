// What is generated: tokens a second as a line, and where the time of each request went.
import { html, useEffect, useRef, useState } from "/page/vendor/htm-preact.js";
import { Table, called, clock, none, palette, perSecond, seconds } from "/page/words.js";

export function Serving({ jobs, requests: byJob, history }) {
  const requests = jobs
    .flatMap((job) => (byJob[job.job] ?? []).map((request) => ({ ...request, job })))
    .sort((a, b) => b.ended_at - a.ended_at)
    .slice(0, 20);
  const [open, setOpen] = useState("");
  const shown = jobs.filter((job) => history.some(([, now]) => now[job.job] > 0));
  return html`<section id="serving" aria-labelledby="serving-title">
    <h2 id="serving-title">Requests</h2>
    ${shown.length > 0 && html`<${Chart} jobs=${shown} history=${history} />`}
    ${requests.length === 0 ? html`<p class="quiet">No job has answered a request yet.</p>` : html`<${Table} kind="requests"
      columns=${["model", ">ended", ">prompt", ">tokens", ">first token", ">tokens/s", ">longest gap", "time", "end"]}
      rows=${requests.map((request) => {
        const key = `${request.job.job} ${request.ended_at} ${request.tokens}`;
        return { key, below: open === key && html`<${Waterfall} of=${request} />`, cells: [
          called(request.job), clock(request.ended_at), request.prompt_tokens, request.tokens,
          request.tokens ? seconds(request.first_token_s) : none,
          request.decode_tokens_per_s ? perSecond(request.decode_tokens_per_s) : none,
          request.longest_gap_s ? seconds(request.longest_gap_s) : none,
          html`<button type="button" class="name" aria-expanded=${open === key} onClick=${() => setOpen(open === key ? "" : key)}><${Timeline} of=${request} /></button>`,
          `${request.ended}${request.recoveries ? `, recovered ${request.recoveries === 1 ? "once" : `${request.recoveries} times`}` : ""}`,
        ] };
      })} />
    <p class="quiet key"><i class="first"></i>until the first token <i class="rest"></i>further tokens <i class="gap"></i>longest gap. Choose a bar to see where its time went.</p>`}
  </section>`;
}

/** A request's time from left to right: the wait for the first token, then the others, with the longest gap among them. */
function Timeline({ of }) {
  const share = (value) => `${(100 * value) / (of.total_s || 1)}%`;
  const said = `model ${seconds(of.compute_s)}, between devices of a site ${seconds(of.network_s)}, on the way and waiting ${seconds(of.waiting_s)}`;
  return html`<div class="timeline" title=${said} role="img" aria-label=${said}>
    <i class="first" style=${{ left: 0, width: share(of.first_token_s) }}></i>
    <i class="rest" style=${{ left: share(of.first_token_s), width: share(of.total_s - of.first_token_s) }}></i>
    <i class="gap" style=${{ left: share(of.gap_after_s), width: share(of.longest_gap_s) }}></i>
  </div>`;
}

/** What a request's time was spent on, in the order of the ring: [what, seconds, class]. The key's colours mean other things, but for a `gap`. */
function parts(of) {
  const found = [["waiting for KV cache", of.queued_s, "waiting"]];
  for (const stage of of.stages) {
    found.push([`${stage.device}: waiting for its turn`, stage.waiting_s, "waiting"]);
    found.push([`${stage.device}: model`, stage.compute_s, "computing"]);
    found.push([`${stage.device}: between the stage's devices`, stage.network_s, "travel"]);
    for (const link of of.links) if (link.from === stage.device) found.push([`${link.from} → ${link.to}`, link.seconds, "travel"]);
  }
  for (const pause of of.pauses) found.push([`recovery, ${seconds(pause.after_s)} after the start${pause.cause ? `: ${pause.cause}` : ""}`, pause.seconds, "gap"]);
  return found.filter(([, value]) => value >= 0.0005);
}

/** Every part begins where the one before ends. */
function Waterfall({ of }) {
  const rows = parts(of);
  const whole = Math.max(of.total_s, rows.reduce((sum, [, value]) => sum + value, 0)) || 1;
  let before = 0;
  return html`<ul class="waterfall">${rows.map(([what, value, kind]) => {
    const left = before;
    before += value;
    return html`<li key=${what}><span>${what}</span><data>${seconds(value)}</data>
      <div class="timeline"><i class=${kind} style=${{ left: `${(100 * left) / whole}%`, width: `${(100 * value) / whole}%` }}></i></div></li>`;
  })}</ul>
  <p class="quiet">${of.turns} passes through the ring${of.drafted ? `, ${of.drafted} tokens drafted, ${of.accepted} of them right` : ""}${of.cached ? `, ${of.cached} tokens of the prompt computed before` : ""}</p>`;
}

const colourOfJob = palette();

function Chart({ jobs, history }) {
  const place = useRef(null);
  const chart = useRef(null);
  const drawn = jobs.map((job) => job.job).join();
  useEffect(() => {
    const css = (name) => getComputedStyle(document.documentElement).getPropertyValue(name).trim();
    const axis = { stroke: () => css("--quiet"), grid: { stroke: () => css("--line"), width: 1 }, ticks: { show: false }, font: "12px system-ui" };
    const made = new uPlot({
      width: place.current.clientWidth,
      height: 150,
      cursor: { y: false },
      padding: [10, 30, 0, 0],
      scales: { y: { range: (_, low, high) => [0, high * 1.1 || 1] } },
      axes: [{ ...axis, space: 90, values: (_, ticks) => ticks.map(clock) }, { ...axis, size: 44 }],
      series: [{ label: "time", value: (_, at) => (at == null ? none : clock(at)) }, ...jobs.map((job) => ({
        label: called(job), points: { show: false }, width: 1.5, stroke: () => css(`--${colourOfJob(job.job)}`), value: (_, rate) => (rate == null ? none : `${perSecond(rate)} tokens/s`),
      }))],
    }, [[], ...jobs.map(() => [])], place.current);
    chart.current = made;
    const size = new ResizeObserver(() => made.setSize({ width: place.current.clientWidth, height: 150 }));
    size.observe(place.current);
    const theme = matchMedia("(prefers-color-scheme: dark)");
    const redraw = () => made.redraw();
    theme.addEventListener("change", redraw);
    return () => {
      size.disconnect();
      theme.removeEventListener("change", redraw);
      made.destroy();
    };
  }, [drawn]);
  useEffect(() => {
    chart.current.setData([history.map(([at]) => at), ...jobs.map((job) => history.map(([, now]) => now[job.job] ?? null))]);
  }, [history, drawn]);
  return html`<small>Throughput: tokens a second of all requests together, with the time of their prompts</small><div class="chart" ref=${place}></div>`;
}
