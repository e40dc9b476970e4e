// Jobs: which layers lie where, why there, and what is wrong or missing where one does not serve.
import { html, useEffect, useRef, useState } from "/page/vendor/htm-preact.js";
import { request } from "/page/live.js";
import { Rings, Shortfalls, ringsOf } from "/page/rings.js";
import { Confirm, State, Table, Ticked, ago, bytes, called, colour, condition, duration, ended, part, perSecond, seconds, some } from "/page/words.js";

/** How often a job is fetched, and how often one of another peer is while it is not ready. The stream has the progress of this peer's own. */
const [READY_MS, LOADING_MS] = [5_000, 900];
/** Figures that are older than this, in seconds, say so. */
const STALE_S = 12;

/** Fetches every live job in full, and again at once when its state or a ring changes. `receive(job, document)` gets the answers. */
export function useDetails(jobs, here, receive) {
  const fetched = useRef(new Map());
  const wanted = jobs.filter((job) => !ended(job) && (job.epoch > 0 || job.owner !== here));
  const look = async ({ job, epoch, owner, state, rings }) => {
    const [now, last, version] = [Date.now(), fetched.current.get(job), JSON.stringify([epoch, state, rings])];
    const due = now - last?.at > (state === "ready" || owner === here || last?.failed ? READY_MS : LOADING_MS);
    const again = !document.hidden && !last?.pending && due;
    if (last?.version === version && !again) return;
    const attempt = { version, at: now, pending: true };
    fetched.current.set(job, attempt);
    try {
      const found = await (await request(`/page/jobs/${encodeURIComponent(job)}`)).json();
      if (fetched.current.get(job) === attempt) receive(job, found);
    } catch {
      attempt.failed = true; // its owner does not answer: the state of the job will say so
    }
    attempt.pending = false;
  };
  // The stream renders the page every second, and with it this looks for what is due.
  useEffect(() => wanted.forEach(look));
}

/** Failed jobs whose reasons stand open; the others are folded away. */
const FAILED = 2;

/** `moment` is the time that is shown. With `controls` each job has buttons, and `choose(id)` is called for the one to chat with. */
export function Jobs({ jobs, details, counts, loads, requests, moment, controls, choose }) {
  const live = jobs.filter((job) => !ended(job));
  const failed = jobs.filter((job) => job.state === "failed").slice(-FAILED).reverse();
  const former = jobs.filter((job) => ended(job) && !failed.includes(job)).reverse();
  return html`<section id="jobs" aria-labelledby="jobs-title">
    <h2 id="jobs-title" tabindex="-1">Served</h2>
    ${live.length === 0 && html`<p class="quiet">No model is served.${controls && " Start one below."}</p>`}
    ${live.map((job) => html`<${Job} key=${job.job} ...${{ job, detail: details[job.job], count: counts[job.job], load: loads[job.job], requests: requests[job.job] ?? [], moment, controls, choose }} />`)}
    ${failed.map((job) => html`<article key=${job.job} class="job">
      <header><h3>${called(job)}</h3><${Revision} ...${job} /><${State} of=${job.state} /><small>at ${job.owner}</small></header>
      <p><${Advice} ...${job.advice ?? { reason: job.error }} /></p>
    </article>`)}
    ${former.length > 0 && html`<details class="former"><summary>${former.length} ended</summary>
      ${former.map((job) => html`<p key=${job.job}><${State} of=${job.state} /> ${called(job)} <${Revision} ...${job} /> <code>${job.job}</code> ${job.error}</p>`)}
    </details>`}
  </section>`;
}

function Job({ job, detail, count, load, requests, moment, controls, choose }) {
  /** How the request to stop it went: {pending} or {error}. */
  const [stopping, setStopping] = useState({});
  const plan = detail?.plan;
  const advice = job.advice ?? detail?.advice;
  const rings = ringsOf(job, plan);
  const age = moment - Math.min(job.as_of ?? moment, detail?.fetched ?? moment);
  const stop = async () => {
    setStopping({ pending: true });
    try {
      await request(`/page/jobs/${encodeURIComponent(job.job)}`, { method: "DELETE" });
      document.getElementById("jobs-title")?.focus();
    } catch (error) {
      setStopping({ error: error.message });
    }
  };
  return html`<article class="job">
    <header>
      <h3>${called(job)}</h3>
      <${Revision} ...${job} />
      <${State} of=${stopping.pending ? "stopping" : condition(job)} />
      ${controls && html`<span class="actions">
        ${!job.workload && html`<a class="button" href="#chat" aria-label=${`Chat with ${called(job)}`} onClick=${() => choose(job.job)}>Chat</a>`}
        <${Confirm} label=${`Stop ${called(job)}`} verb="Stop for everybody" act=${stop}>Stop</${Confirm}>
      </span>`}
    </header>
    ${stopping.error && html`<p class="error" role="alert"><${Ticked} text=${stopping.error} /></p>`}
    <${Shortfalls} job=${job} />
    ${(job.as_of || age > STALE_S) && html`<p class="quiet age">These figures are from ${ago(Math.max(0, age))}.</p>`}
    ${advice?.state === job.state && html`<p><${Advice} ...${advice} /></p>`}
    ${job.state === "ready" && job.survival && !job.shortfalls?.some(({ cause }) => cause === "goal") && html`<p class="survival">${job.survival[0].toUpperCase()}${job.survival.slice(1)}.</p>`}
    ${(job.state !== "ready" || load?.steps.length > 0) && html`<${Progress} ...${{ job, load, plan }} />`}
    ${count?.context && job.state === "ready" && html`<${Speed} ...${count} />`}
    ${count && job.state === "ready" && !job.workload && html`<p class="figures">${activity(count)}${acceptance(requests)}</p>`}
    ${plan && condition(job) === "waiting" && html`<p class="quiet">Where it ran last:</p>`}
    ${plan ? html`<${Plan} ...${{ plan, rings }} excluded=${detail.left_out ?? []} />` : rings.length > 0 ? html`<${Rings} rings=${rings} layers />` : html`<p class="quiet">${Object.keys(job.held).join(", ")}</p>`}
    ${detail?.recoveries?.length > 0 && html`<${Recoveries} of=${detail.recoveries} />`}
    <small>${job.workload || "job"} ${job.job} at ${job.owner}${job.user && `, started by ${job.user}`}</small>
  </article>`;
}

/** Which revision of a named service a job is; nothing for another job. */
const Revision = ({ service, revision }) => Boolean(service && revision) && html`<span class="quiet revision">${service}, revision ${revision}</span>`;

/** The figures of `mesh status` and `mesh explain`. */
function Speed({ context, measured_tokens_per_s: measured, predicted_tokens_per_s: predicted }) {
  return html`<p class="speed">Context of ${context} tokens. ${measured && html`<b>${perSecond(measured)}</b> tokens/s in the last answer, `}${perSecond(predicted)}${!measured && " tokens/s"} predicted.</p>`;
}

function activity({ rate, running, waiting, cache }) {
  if (!running && !waiting) return "Idle";
  return html`${rate ? `${perSecond(rate)} tokens/s of all requests, with their prompts` : "Waiting for a token"}, ${running} running, ${waiting} waiting, cache ${Math.round(100 * (cache ?? 0))} % taken`;
}

/** How far a job's weights are: in all, and at each site with its step, rate and time left. */
export function Progress({ job, load, plan }) {
  if (!load?.total_bytes || ["waiting", "asleep"].includes(condition(job))) return null;
  const downloading = job.state === "fetching" && load.steps.length === 0;
  const steps = downloading ? [{ site: job.owner, step: "downloading", done_bytes: load.loaded_bytes, total_bytes: load.total_bytes, rate: load.rate }] : load.steps;
  // A site without a step has not begun, or has finished and waits for the others.
  const waiting = [...new Set(plan?.stages.flatMap((stage) => stage.shards.map((shard) => shard.site)))].filter((site) => !steps.some((each) => each.site === site));
  const row = (site, step, done, total, words) => html`<li key=${`${site} ${step}`} class=${site && colour(site)}>
    <span>${site ? html`<i class="dot"></i><b>${site}</b> ${step}` : step}</span>
    <progress aria-label=${`${site} ${step}`} max=${total} value=${done}></progress><small>${words}</small>
  </li>`;
  return html`<ul class="progress">
    ${!downloading && job.state !== "ready" && row("", "all weights", load.loaded_bytes, load.total_bytes, part(load.loaded_bytes, load.total_bytes))}
    ${steps.map(({ site, step, done_bytes: done, total_bytes: total, rate }) => row(site, step.replaceAll("_", " "), done, total,
      `${part(done, total)}${rate > 0 && done < total ? `, ${bytes(rate)}/s, ${duration((total - done) / rate)} left` : ""}`))}
    ${job.state !== "ready" && waiting.length > 0 && steps.length > 0 && html`<li><small>Nothing under way at ${waiting.join(", ")}.</small></li>`}
  </ul>`;
}

/** How many of the drafted tokens of a job's last requests were right; nothing where none were drafted. */
function acceptance(requests) {
  const sum = (name) => requests.reduce((all, each) => all + (each[name] ?? 0), 0);
  return sum("drafted") ? `, ${Math.round((100 * sum("accepted")) / sum("drafted"))} % of recent drafts right` : "";
}

/** Why a job is not ready, and what to do. */
export function Advice({ reason, next }) {
  return html`<${Ticked} text=${reason} />${next && html`<br /><span class="quiet">Next: <${Ticked} text=${next} /></span>`}`;
}

function Recoveries({ of }) {
  const took = (each) => Object.values(each.ms).reduce((sum, ms) => sum + ms, 0) / 1000;
  const moves = of.filter((each) => each.move).length;
  const losses = of.length - moves;
  const counts = [losses && `${losses} ${losses > 1 ? "recoveries" : "recovery"}`, moves && some(moves, "move")];
  return html`<details><summary>${counts.filter(Boolean).join(", ")}</summary><ul>
    ${of.map((each) => html`<li key=${each.epoch}>${seconds(took(each))}: ${each.failed}, noticed by ${each.noticed.by} (${each.noticed.how});${" "}
      ${each.strategies && `from ${each.strategies.join(" to ").replaceAll("_", " ")}; `}
      ${Object.entries(each.ms).map(([step, ms]) => `${step.replace("_", " ")} ${ms} ms`).join(", ")}${each.exact ? "" : `; tokens may differ in their last bits: ${each.inexact}`}</li>`)}
  </ul></details>`;
}

/** With `rings`, those are shown in place of the plan's. */
export function Plan({ plan, excluded, rings = ringsOf(null, plan) }) {
  const { predicted } = plan;
  return html`<${Rings} rings=${rings} layers />
    <details><summary>Why there</summary>
      <ul>${plan.why.map((reason) => html`<li key=${reason}>${reason}</li>`)}</ul>
      ${!predicted.planned_tokens_per_s && html`<p class="quiet">Expected when it was planned: ${perSecond(predicted.tokens_per_s)} tokens/s, first token after ${seconds(predicted.first_token_ms / 1000)}.</p>`}
      ${plan.alternatives.length > 0 && html`<${Table} caption="The next best plans" columns=${["devices", "layers", ">ms a token", ">tokens/s of many", "instead"]}
        rows=${plan.alternatives.map((each) => ({ key: each.layout + each.counts, cells: [each.layout, each.counts.join(" + "), each.token_ms.toFixed(1), perSecond(each.tokens_per_s), each.costs] }))} />`}
      ${excluded.length > 0 && html`<${Table} caption="Left out" columns=${["site or device", "by", "because"]}
        rows=${excluded.map((each) => ({ key: each.what, cells: [each.what, each.constraint, each.why] }))} />`}
    </details>`;
}
