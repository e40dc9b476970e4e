// A job's rings and standbys as their sites report them, and what the job lacks.
import { html } from "/page/vendor/htm-preact.js";
import { State, Ticked, bytes, colour } from "/page/words.js";

export const siteOf = (worker) => worker.device.split("/")[0];

/** The stages of a ring, from its workers. Those of one stage have the same layers. */
function stagesOf(workers) {
  return [...Map.groupBy(workers, (worker) => worker.start).values()].map((all) => ({
    start: all[0].start,
    end: all[0].end,
    shards: all.map((worker) => ({ site: siteOf(worker), device: worker.device.split("/")[1], state: worker.state })),
  }));
}

/** A job's rings, each with its `stages` and `standbys`. Recordings up to 0.6, and very long lists of jobs, have only the `plan`. */
export function ringsOf(job, plan) {
  if (!job?.rings?.length) return (plan ? [plan, ...plan.replicas] : []).map(({ stages }, id) => ({ id, stages, standbys: [] }));
  return job.rings.map((ring) => ({ ...ring, stages: stagesOf(ring.workers), standbys: job.standbys.filter((each) => each.ring === ring.id) }));
}

/** The sites of a ring, in its order. */
export const sitesOf = (ring) => [...new Set(ring.stages.flatMap((stage) => stage.shards.map((shard) => shard.site)))];

/** Whether tokens may pass a ring, as far as is known. */
export const serves = ({ state = "ready" }) => state === "ready";

/** A job of a peer that does not answer: nothing of it is known to be as it was. */
export function unknown(job) {
  const part = (each) => each && { ...each, state: "unknown", why: "" };
  const rings = job.rings?.map((ring) => ({ ...part(ring), workers: ring.workers.map(part) }));
  return { ...job, condition: "unknown", rings, standbys: job.standbys?.map((each) => ({ ...part(each), worker: part(each.worker) })) };
}

/** Which layers lie where, in the order of the ring. A worker that is not ready says what it is. */
export function Layers({ stages }) {
  const last = stages.at(-1).end;
  return html`<div class="layers" role="img" aria-label=${`${last} layers over ${stages.map((each) => each.shards.map((shard) => shard.site).join(" + ")).join(", ")}`}>
    ${stages.map((each) => html`<div key=${each.start} class="stage" style=${{ flexGrow: each.end - each.start }}>
    ${each.shards.map((shard) => html`<div key=${`${shard.site}/${shard.device}`} class="shard ${colour(shard.site)} ${serves(shard) ? "" : "down"}"
      title=${`${shard.site}/${shard.device}: layers ${each.start} to ${each.end - 1}${shard.memory_bytes ? `, ${bytes(shard.memory_bytes)}` : ""}`}>
      <b>${shard.site}</b> ${shard.device}${!serves(shard) && `: ${shard.state}`}
    </div>`)}
    <small>${each.start > 0 ? "" : "layers "}${each.start}–${each.end - 1}</small>
  </div>`)}</div>`;
}

/** Each ring with its state, and below it its standbys. With `layers` its layers are drawn. `answered` is the ring of the last answer. */
export function Rings({ rings, layers, answered }) {
  const why = (part) => part.why && html` <span class="quiet"><${Ticked} text=${part.why} /></span>`;
  const named = rings.length > 1 || rings[0]?.standbys.length > 0;
  return html`<ul class="observed" aria-label="Rings and standbys">${rings.map((ring, i) => html`<li key=${ring.id}>
    ${named && html`<p class="ring"><b>Ring ${i + 1}</b>${!layers && ring.stages.length > 0 && ` at ${sitesOf(ring).join(", ")}`}${ring.follows_load && ", while the load lasts"}${" "}
      ${ring.state && html`<${State} of=${ring.state} />`}${ring === answered && " gave this answer"}${why(ring)}</p>`}
    ${layers && ring.stages.length > 0 && html`<${Layers} stages=${ring.stages} />`}
    ${ring.standbys.map(({ worker, ...each }) => html`<p class="standby">${each.prefills ? "Prefiller" : each.automatic ? "Mirror" : "Standby"}${worker && ` on ${worker.device} for layers ${worker.start}–${worker.end - 1}`} <${State} of=${each.state} />${why(each)}</p>`)}
  </li>`)}</ul>`;
}

/** What a job lacks, unless its own state says that. */
export function Shortfalls({ job }) {
  const shown = job.condition === "degraded" || job.as_of ? job.shortfalls : [];
  return shown.map(({ found }) => html`<p key=${found} class="error shortfall">It <${Ticked} text=${found} />.</p>`);
}
