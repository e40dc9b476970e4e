// What losing a site or two would do to the jobs, as the planner would then plan them. Nothing is touched.
import { html, useRef, useState } from "/page/vendor/htm-preact.js";
import { request } from "/page/live.js";
import { Layers } from "/page/rings.js";
import { Table, called, none, perSecond } from "/page/words.js";

const rates = ([before, after]) => (perSecond(before) === perSecond(after) ? perSecond(before) : `${perSecond(before)} → ${perSecond(after)}`);

export function Losses({ sites, jobs }) {
  const [lost, setLost] = useState([]);
  const [result, setResult] = useState({});
  const latest = useRef(0);
  const there = sites.filter((each) => !["offline", "asleep", "waking"].includes(each.state)).map((each) => each.site);
  const name = (id) => called(jobs.find((each) => each.job === id) || { names: [], model: id });

  /** Ask for the loss of these sites, or of every one. An answer that came too late is dropped. */
  const look = async (names) => {
    const now = ++latest.current;
    setLost(names);
    setResult({ busy: true });
    try {
      const query = new URLSearchParams(names.map((site) => ["lose", site]));
      const losses = await (await request(`/page/losses?${query}`)).json();
      if (now === latest.current) setResult(names.length ? { loss: losses[0] } : { ranked: losses });
    } catch (error) {
      if (now === latest.current) setResult({ error: error.message });
    }
  };
  const toggle = (site) => {
    const names = lost.includes(site) ? lost.filter((each) => each !== site) : [...lost, site];
    if (names.length) return look(names);
    latest.current++;
    setLost([]);
    setResult({});
  };
  return html`<section id="losses" aria-labelledby="losses-title">
    <h2 id="losses-title">What if</h2>
    <div class="row" role="group" aria-label="Sites to lose">
      <span class="quiet">these sites were lost:</span>
      ${there.map((site) => html`<button key=${site} type="button" aria-pressed=${lost.includes(site)} onClick=${() => toggle(site)}>${site}</button>`)}
      <button type="button" onClick=${() => look([])}>Rank all</button>
    </div>
    <div aria-live="polite">
      ${result.busy && html`<p class="quiet">Planning.</p>`}
      ${result.error && html`<p class="error">${result.error}</p>`}
      ${result.loss && html`<${Loss} ...${{ of: result.loss, sites, name }} />`}
      ${result.ranked && html`<${Ranking} ...${{ of: result.ranked, name, look }} />`}
    </div>
  </section>`;
}

function Loss({ of, sites, name }) {
  if (!of.jobs.length) return html`<p>No job runs, so nothing would be lost.</p>`;
  return html`${of.jobs.map((job) => html`<article key=${job.job} class="job">
    <header><h3>${name(job.job)}</h3>
      ${job.ring_after ? html`<span>${job.stall_s ? `its streams would wait ${job.stall_s.toFixed(1)} s` : "would notice nothing"}</span>` : html`<span class="state bad">no longer fits</span>`}
      <span class="figures">${rates(job.tokens_per_s)} tokens/s</span></header>
    ${job.ring_after ? html`<${Layers} stages=${job.stages_after} sites=${sites} />` : html`<p>${job.why}</p>`}
  </article>`)}`;
}

function Ranking({ of, name, look }) {
  if (!of.length) return html`<p>No job runs, so nothing would be lost.</p>`;
  return html`<${Table} caption="Losses of one site, the worst first. No job needs a site that is not listed."
    columns=${["lost", "no longer fits", ">longest wait s", ">tokens/s of all jobs"]}
    rows=${of.map((each) => ({ key: each.lost.join(), cells: [
      html`<button type="button" class="name" onClick=${() => look(each.lost)}>${each.lost.join(" + ")}</button>`,
      each.jobs.filter((job) => !job.ring_after).map((job) => name(job.job)).join(", ") || none,
      Math.max(...each.jobs.map((job) => job.stall_s ?? 0)).toFixed(1),
      rates(each.tokens_per_s),
    ] }))} />`;
}
