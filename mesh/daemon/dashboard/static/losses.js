// What losing a site or two would do to the jobs, as the planner would then plan them. Nothing is touched.
import { html, useEffect, useState } from "/page/vendor/htm-preact.js";
import { request } from "/page/live.js";
import { Layers } from "/page/rings.js";
import { Table, called, ended, none, perSecond } from "/page/words.js";

const rates = ([before, after]) => (perSecond(before) === perSecond(after) ? perSecond(before) : `${perSecond(before)} → ${perSecond(after)}`);

/** The `loss` of these sites, without any the `ranked` losses of one, and for null nothing. It is asked anew for each `version` of the mesh. */
function useForecast(lost, version) {
  const question = JSON.stringify([lost, version]);
  const [answer, setAnswer] = useState({});
  useEffect(() => {
    if (!lost) return;
    let wanted = true;
    request(`/page/losses?${new URLSearchParams(lost.map((site) => ["lose", site]))}`).then((response) => response.json())
      .then((losses) => (lost.length ? { loss: losses[0] } : { ranked: losses }), (error) => ({ error: error.message }))
      .then((found) => wanted && setAnswer({ question, ...found }));
    return () => {
      wanted = false;
      setAnswer({});
    };
  }, [question]);
  return answer.question === question ? answer : { busy: Boolean(lost) };
}

export function Losses({ sites, jobs }) {
  const [chosen, setChosen] = useState([]);
  /** How often the reader has asked for the ranking since choosing sites. */
  const [rankings, setRankings] = useState(0);
  const there = sites.filter((each) => !["offline", "asleep", "waking"].includes(each.state)).map((each) => each.site);
  // A site that is gone has no button, and is not chosen when it returns.
  const lost = chosen.filter((site) => there.includes(site));
  useEffect(() => setChosen((former) => former.filter((site) => there.includes(site))), [there.join(" ")]);
  const placed = jobs.filter((job) => !ended(job)).map((job) => [job.job, job.epoch, job.state, Object.keys(job.held)]);
  const result = useForecast(lost.length || rankings ? lost : null, [there, placed, rankings]);
  const name = (id) => called(jobs.find((each) => each.job === id) || { names: [], model: id });
  const look = (names) => (setChosen(names), setRankings(0));
  const toggle = (site) => look(lost.includes(site) ? lost.filter((each) => each !== site) : [...lost, site]);
  return html`<section id="losses" aria-labelledby="losses-title">
    <h2 id="losses-title" tabindex="-1">What if</h2>
    <div class="row" role="group" aria-label="Sites to lose">
      <span class="quiet">these sites were lost:</span>
      ${there.map((site) => html`<button key=${site} type="button" aria-pressed=${lost.includes(site)} onClick=${() => toggle(site)}>${site}</button>`)}
      <button type="button" onClick=${() => (setChosen([]), setRankings(rankings + 1))}>Rank all</button>
    </div>
    <div aria-live="polite">
      ${result.busy && html`<p class="quiet">Planning.</p>`}
      ${result.error && html`<p class="error">${result.error}</p>`}
      ${result.loss && html`<${Loss} ...${{ of: result.loss, name }} />`}
      ${result.ranked && html`<${Ranking} ...${{ of: result.ranked, name, look }} />`}
    </div>
  </section>`;
}

function Loss({ of, name }) {
  if (!of.jobs.length) return html`<p>No job runs, so nothing would be lost.</p>`;
  return html`${of.jobs.map((job) => html`<article key=${job.job} class="job">
    <header><h3>${name(job.job)}</h3>
      ${job.ring_after ? html`<span>${job.stall_s ? `its streams would wait ${job.stall_s.toFixed(1)} s` : "would notice nothing"}</span>` : html`<span class="state bad">no longer fits</span>`}
      <span class="figures">${rates(job.tokens_per_s)} tokens/s</span></header>
    ${job.ring_after ? html`<${Layers} stages=${job.stages_after} />` : html`<p>${job.why}</p>`}
  </article>`)}`;
}

function Ranking({ of, name, look }) {
  if (!of.length) return html`<p>No job runs, so nothing would be lost.</p>`;
  return html`<${Table} caption="Losses of one site, the worst first. No job needs a site that is not listed."
    columns=${["lost", "no longer fits", ">longest wait s", ">tokens/s of all jobs"]}
    rows=${of.map((each) => ({ key: each.lost.join(), cells: [
      html`<button type="button" class="name" onClick=${() => (look(each.lost), document.getElementById("losses-title").focus())}>${each.lost.join(" + ")}</button>`,
      each.jobs.filter((job) => !job.ring_after).map((job) => name(job.job)).join(", ") || none,
      Math.max(...each.jobs.map((job) => job.stall_s ?? 0)).toFixed(1),
      rates(each.tokens_per_s),
    ] }))} />`;
}
