// Models that could be started: any by its name, those that sites hold, and those of the catalog that would fit.
import { html, useEffect, useRef, useState } from "/page/vendor/htm-preact.js";
import { Plan } from "/page/jobs.js";
import { post, request } from "/page/live.js";
import { State, Table, Ticked, bytes, condition, none } from "/page/words.js";

/** Other programs fill and empty the sites' disks, so the list is fetched again after this time. */
const REFRESH_MS = 10_000;
/** So many of the catalog's models are listed until the reader wants all. */
const FIRST = 8;

/**
 * The document of `/page/models`, fetched again when a job or the free memory changes; {error} if that fails.
 * `planned` has the planner's verdicts on the close cases, by name, as far as they have come.
 */
export function useListing(jobs, sites) {
  const [listing, setListing] = useState({});
  const version = JSON.stringify([jobs.map(({ job, state }) => [job, state]), sites.map(({ devices }) => devices.map((each) => bytes(each.free_bytes)))]);
  useEffect(() => {
    let wanted = true;
    const refresh = async () => {
      const found = await request("/page/models").then((response) => response.json()).catch((error) => ({ error: error.message }));
      if (wanted) setListing((former) => (found.error ? { ...former, ...found } : found));
    };
    refresh();
    const timer = setInterval(() => document.hidden || refresh(), REFRESH_MS);
    return () => {
      wanted = false;
      clearInterval(timer);
    };
  }, [version]);
  const close = (listing.models ?? []).filter(({ name }) => listing.to_plan.includes(name));
  return { ...listing, planned: useVerdicts(close, version) };
}

/** Asks the planner whether these models fit, and again for each `version` of the mesh. */
function useVerdicts(models, version) {
  const question = JSON.stringify([version, models.map((each) => [each.name, each.bytes])]);
  const [answer, setAnswer] = useState({});
  // One at a time, also across versions: the peer may take many seconds to read a model for the first time.
  const asking = useRef(Promise.resolve());
  useEffect(() => {
    let wanted = true;
    const verdicts = new Map();
    const ask = async (model) => {
      const { fits } = await post("/page/fits", { model }).then((response) => response.json()).catch(() => ({}));
      if (wanted) setAnswer({ question, verdicts: verdicts.set(model, fits) });
    };
    for (const { name } of models) asking.current = asking.current.then(() => wanted && ask(name));
    return () => (wanted = false);
  }, [question]);
  return answer.question === question ? answer.verdicts : new Map();
}

/** Whether a held model fits: as it was `planned`, or else by the estimate. */
function fit({ fits, in_doubt: doubt }, planned) {
  if (planned == null && doubt) return fits ? "probably" : "probably not";
  const verdict = planned ?? fits;
  return verdict == null ? none : verdict ? "yes" : "no";
}

export function Library({ listing, jobs }) {
  const [typed, setTyped] = useState("");
  const [all, setAll] = useState(false);
  /** The last action: its `model`, the `verb` while it is under way, then its `plan` or its `error`. */
  const [action, setAction] = useState({});
  const outcome = useRef(null);
  useEffect(() => {
    if (action.model) outcome.current.scrollIntoView({ block: "nearest" });
  }, [action]);
  const run = async (verb, path, model) => {
    if (action.verb) return;
    setAction({ model, verb });
    try {
      const found = await (await post(path, { model })).json();
      setAction(found.stages ? { model, plan: found } : {});
      if (found.stages) return;
      setTyped("");
      document.getElementById("jobs-title")?.focus();
    } catch (error) {
      setAction({ model, error: error.message });
    }
  };
  const start = (model) => run("Starting", "/page/jobs", model);
  const starter = (model, label = "Start") => listing.may_start && html`<button type="button" aria-label=${`${label} ${model}`} onClick=${() => start(model)}>${label}</button>`;

  const name = typed.trim();
  const matches = (...names) => names.some((each) => each.toLowerCase().includes(name.toLowerCase()));
  const held = (listing.models ?? []).filter((each) => each.sites.length + each.partly.length > 0);
  const heldMatching = held.filter((each) => matches(each.name));
  const catalog = (listing.catalog ?? []).filter((each) => matches(each.name, each.model) && !held.some((other) => other.name === each.model && other.sites.length > 0));
  const fitting = catalog.filter((each) => each.fits_as).sort((a, b) => b.bytes - a.bytes);
  const larger = catalog.filter((each) => !each.fits_as && !each.needs_pytorch).sort((a, b) => a.bytes - b.bytes);
  const title = (each) => html`<b>${each.fits_as || each.name}</b> <small>${each.model}${each.in_doubt && "; a close case, so check the fit"}</small>`;

  return html`<section id="start" aria-labelledby="start-title">
      <h2 id="start-title">Start a model</h2>
      <form class="row" onSubmit=${(event) => (event.preventDefault(), name && listing.may_start && start(name))}>
        <input type="text" aria-label="Name of a model" placeholder="Search, or enter a name" autocomplete="off" autocapitalize="off" spellcheck=${false} value=${typed} onInput=${(event) => setTyped(event.target.value)} />
        <button type="button" disabled=${!name} onClick=${() => run("Planning", "/page/plans", name)}>Check the fit</button>
        ${listing.may_start !== false && html`<button type="submit" class="main" disabled=${!name || !listing.may_start}>Start</button>`}
      </form>
      <p class="quiet">${listing.may_start === false
        ? "Your key may look, but not start or stop models: that needs the role submit."
        : "A short name, a Hugging Face name, or the path of a folder or .gguf file at this site."}</p>
      <div ref=${outcome} class="outcome" aria-live="polite">
        ${action.verb && html`<p><i class="pulse"></i> ${action.verb} <b>${action.model}</b>: the peer reads the model's shape and looks for a plan.</p>`}
        ${action.error && html`<p class="error"><${Ticked} text=${action.error} /></p>`}
        ${action.plan && html`<p><b>${action.model}</b> fits, with a context of ${action.plan.context} tokens. Nothing was started.</p><${Plan} plan=${action.plan} excluded=${[]} />`}
      </div>
      ${listing.error && html`<p class="error">The list of models cannot be fetched: ${listing.error}</p>`}
    </section>
    ${listing.models && html`<section id="held" aria-labelledby="held-title">
      <h2 id="held-title">Held at your sites</h2>
      ${heldMatching.length === 0 ? html`<p class="quiet">${held.length ? "None of them has this name." : "No site holds a model yet."}</p>` : html`<${Table}
        columns=${["model", ">size", "held at", "fits", ">"]}
        rows=${heldMatching.map((each) => ({ key: each.name, cells: [
          html`<b>${each.name}</b>`,
          each.bytes ? bytes(each.bytes) : none,
          [...each.sites, ...each.partly.map((site) => `${site} (part)`)].join(", "),
          fit(each, listing.planned.get(each.name)),
          each.jobs.length ? html`<${State} of=${condition(jobs.find(({ job }) => job === each.jobs[0].id) ?? each.jobs[0])} />` : each.needs_pytorch ? "needs PyTorch" : starter(each.name),
        ] }))} />`}
    </section>
    <section id="catalog" aria-labelledby="catalog-title">
      <h2 id="catalog-title">Would fit</h2>
      <p class="quiet">${listing.hub
        ? `Estimated from the ${bytes(listing.room_bytes)} that all sites have free or idle. Starting one downloads it.`
        : "This site downloads nothing, because its setting models names a folder. It starts what is in there, and what other sites hold."}</p>
      ${listing.hub && html`
        ${fitting.length === 0 ? html`<p>${name ? "No model of this name in the catalog would fit." : "No model of the catalog would fit. Stop one, or add a site."}</p>` : html`<${Table}
          columns=${["model", ">size", ">"]}
          rows=${fitting.slice(0, all ? Infinity : FIRST).map((each) => ({ key: each.name, cells: [
            title(each), each.fits_as === each.name ? bytes(each.bytes) : `${bytes(each.fits_bytes)} in 4 bits`, starter(each.fits_as, "Download and start"),
          ] }))} />`}
        ${fitting.length > FIRST && html`<p><button type="button" class="link" aria-expanded=${all} onClick=${() => setAll(!all)}>${all ? "Show fewer" : `Show all ${fitting.length}`}</button></p>`}
        ${larger.length > 0 && html`<details><summary>${larger.length} would need more memory</summary>
          <${Table} columns=${["model", ">size"]} rows=${larger.map((each) => ({ key: each.name, cells: [title(each), bytes(each.bytes)] }))} />
        </details>`}`}
    </section>`}`;
}
