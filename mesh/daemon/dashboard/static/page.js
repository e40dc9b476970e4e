// Puts the views together, and keeps the last document of each topic.
import { html, render, useEffect, useMemo, useRef, useState } from "/page/vendor/htm-preact.js";
import { Chat } from "/page/chat.js";
import { Connect } from "/page/connect.js";
import { Jobs, useDetails } from "/page/jobs.js";
import { follow, key } from "/page/live.js";
import { Losses } from "/page/losses.js";
import { Mesh } from "/page/mesh.js";
import { Library, useListing } from "/page/models.js";
import { counted, loading, sampled } from "/page/rates.js";
import { Recording, Replay } from "/page/replay.js";
import { unknown } from "/page/rings.js";
import { Serving } from "/page/serving.js";
import { Usage } from "/page/usage.js";
import { State, ago, clock, ended, some } from "/page/words.js";

const EMPTY = { here: null, members: {}, states: null, problems: [], sites: {}, locations: {}, links: [], jobs: [], events: [], requests: {}, details: {}, counts: {}, loads: {}, history: [], received: 0 };
const VIEWS = { chat: "Chat", models: "Models", mesh: "Mesh", activity: "Activity", connect: "Connect" };
/** The view of each section that links may name. */
const SECTIONS = new Map([["jobs", "models"], ["losses", "mesh"], ["serving", "activity"], ["usage", "activity"], ["events", "activity"]]);

/** Everything that is known, with one more document that came `at` a time: of the stream, or a job in full. */
function take(all, at, topic, document) {
  if (topic === "all") return { ...EMPTY, ...document, counts: marked(document.counts) };
  if (topic === "detail") return detail(all, at, ...document);
  if (topic === "links") return { ...all, links: document, received: at };
  if (topic === "requests") return { ...all, requests: { ...all.requests, ...document } };
  if (topic === "sites") {
    // A site that is lost stays where it was on the map.
    const located = Object.entries(document).filter(([, { location }]) => location).map(([site, { location }]) => [site, location]);
    return { ...all, sites: document, locations: { ...all.locations, ...Object.fromEntries(located) } };
  }
  if (topic === "jobs") {
    const load = (job) => ("total_bytes" in job ? loading(all.loads[job.job], at, job) : all.loads[job.job]);
    return { ...all, jobs: document, loads: Object.fromEntries(document.map((job) => [job.job, load(job)])) };
  }
  if (topic !== "serving") return { ...all, [topic]: document };
  const counts = counted(all.counts, document);
  return { ...all, counts, history: sampled(all.history, at, counts) };
}

/** The counts at the beginning of a recording. Those of 0.1.0 have no marks. */
const marked = (counts = {}) => Object.fromEntries(Object.entries(counts).map(([job, count]) => [job, { marks: [[count.at, count.tokens]], ...count }]));

/** The same with a job in full. What a job of another peer loads and generates is known from there alone. */
function detail(all, at, job, { at: counting, serving, requests, ...rest }) {
  const now = { ...all, details: { ...all.details, [job]: { ...rest, fetched: at } } };
  if (all.jobs.find((each) => each.job === job)?.owner === all.here.site) return now;
  const counts = counted(all.counts, { at: counting, jobs: { [job]: serving } });
  return { ...now, counts, requests: { ...all.requests, [job]: requests }, loads: { ...all.loads, [job]: loading(all.loads[job], at, rest) } };
}

/** The view that the address names. */
function useView() {
  const named = () => {
    const name = location.hash.slice(1);
    return Object.hasOwn(VIEWS, name) ? name : SECTIONS.get(name) ?? "chat";
  };
  const [view, setView] = useState(named);
  useEffect(() => addEventListener("hashchange", () => setView(named())), []);
  useEffect(() => scrollTo(0, 0), [view]);
  return view;
}

/** Recordings up to 0.3 have only the states of gossip. */
const formerStates = (members) => Object.entries(members).map(([site, state]) => [site, { state: { alive: "online", suspect: "silent" }[state] ?? "offline" }]);

const sitesOf = (all) => (all.states ? Object.entries(all.states) : formerStates(all.members))
  .map(([site, state]) => ({ site, ...state, region: "", devices: [], location: all.locations[site], ...(state.state !== "offline" && all.sites[site]) }));

/** What is left of all that was known once the peer does not answer: the figures, but no state. */
const unanswered = (all) => ({
  ...all,
  states: Object.fromEntries(sitesOf(all).map(({ site }) => [site, { state: "unknown" }])),
  jobs: all.jobs.map((job) => (ended(job) ? job : unknown(job))),
});

function Page() {
  const [last, setNow] = useState(EMPTY);
  const own = useRef(new Recording(EMPTY, take));
  /** A moment of a recording, where one is shown: {recording, moment}. */
  const [played, setPlayed] = useState(null);
  const [connected, setConnected] = useState({ state: "yes" });
  /** When the peer last said anything, in seconds since 1970. */
  const heard = useRef(0);
  const silent = connected.state === "no";
  const now = silent ? unanswered(last) : last;
  const [site, setSite] = useState("");
  const [job, setJob] = useState("");
  const view = useView();
  const receive = (topic, document) => {
    const at = Date.now() / 1000;
    own.current.add(at, topic, document);
    setNow((before) => take(before, at, topic, document));
  };
  useEffect(() => {
    follow(
      (topic, document) => {
        heard.current = Date.now() / 1000;
        if (topic) receive(topic, document);
        else setNow((before) => ({ ...before }));
      },
      (state, why) => setConnected({ state, why }),
    );
  }, []);
  useDetails(silent ? [] : now.jobs, now.here?.site, (id, document) => receive("detail", [id, document]));
  const replayed = useMemo(() => played?.recording.known(played.moment), [played]);
  // The chat and the lines to copy are always about the mesh as it is.
  const replaying = replayed?.here && view !== "chat" && view !== "connect";
  const all = { ...(replaying ? replayed : now), moment: replaying ? played.moment : Date.now() / 1000 };
  if (connected.state === "key") return html`<${Key} why=${connected.why} />`;
  const sites = sitesOf(all);
  if (!now.here || !sitesOf(now).length) return html`<main class="alone"><p class="quiet">${connected.state === "no" ? "The peer does not answer." : "Connecting to the peer."}</p></main>`;
  const live = all.jobs.filter((each) => !ended(each));
  const shownJob = (live.find((each) => each.job === job) || live[0])?.job;
  const chosen = sites.some((each) => each.site === site) ? site : all.here.site;
  // A cluster's name ends in its id, which tells people nothing.
  const cluster = all.here.cluster?.replace(/\.[0-9a-f]{32}$/, "");
  return html`<header class="top">
      <h1><img src="/page/icon.svg" alt="" />Isthmus</h1>
      <nav aria-label="Views">${Object.entries(VIEWS).map(([id, name]) => html`<a key=${id} href="#${id}" aria-current=${id === view ? "page" : null}>${name}</a>`)}</nav>
      <p><span title=${all.here.cluster}>${cluster ? `${cluster}, ` : ""}seen from <b>${all.here.site}</b></span>${" "}
        ${all.problems.length > 0 && html`<a class="state bad" href="#mesh">${some(all.problems.length, "problem")}</a>${" "}`}
        <span role="status">${replaying ? html`<span class="state busy">as of ${clock(played.moment)}</span>` : connected.state === "yes" ? html`<${State} of=${all.states?.[all.here.site]?.state ?? all.here.state} />` : html`<span class="state bad">no answer since ${clock(heard.current)}</span>`}</span></p>
    </header>
    ${silent && !replaying && html`<p class="stale">The peer of ${now.here.site} does not answer. What you see is from ${ago(all.moment - heard.current)}.</p>`}
    <main class=${`view-${view}`}>
      <${Chat} ...${now} gone=${silent || now.here.state === "leaving"} hidden=${view !== "chat"} wanted=${job} want=${setJob} />
      ${(replaying || view === "activity") && html`<${Replay} ...${{ own: own.current, played, read: (documents) => new Recording(EMPTY, take, documents) }}
        play=${(recording, moment) => setPlayed(recording ? { recording, moment } : null)} />`}
      ${view === "models" && (replaying ? html`<${Jobs} ...${all} />` : html`<${Models} ...${{ all, sites }} choose=${setJob} />`)}
      ${view === "mesh" && html`<${Mesh} ...${{ ...all, sites, live, shownJob, showJob: setJob, chosen, choose: setSite, replaying }} />
        ${!replaying && !silent && live.length > 0 && sites.length > 1 && html`<${Losses} ...${{ sites, jobs: all.jobs }} />`}`}
      ${view === "activity" && html`<${Serving} ...${all} />${!replaying && html`<${Usage} />`}<${Events} events=${all.events} />`}
      ${view === "connect" && html`<${Connect} ...${all} />`}
    </main>`;
}

function Models({ all, sites, choose }) {
  const listing = useListing(all.jobs, sites);
  return html`<${Jobs} ...${{ ...all, choose }} controls=${listing.may_start} /><${Library} ...${{ listing, jobs: all.jobs }} />`;
}

function Events({ events }) {
  return html`<section id="events" aria-labelledby="events-title">
    <h2 id="events-title">Events</h2>
    ${events.length === 0 && html`<p class="quiet">Nothing has happened since this peer was started.</p>`}
    <ol aria-label="Events, newest first">${[...events].reverse().map((event) => html`<li key=${`${event.at} ${event.who} ${event.text}`} class=${event.grave ? "grave" : ""}>
      <time>${clock(event.at)}</time> <span><b>${event.who}</b> ${event.text}</span>
    </li>`)}</ol>
  </section>`;
}

/** The form for those whom the peer does not know: users of other machines and other accounts. */
function Key({ why }) {
  const [text, setText] = useState("");
  const enter = (event) => {
    event.preventDefault();
    key.set(text.trim());
    location.reload();
  };
  return html`<main class="alone"><section><h1><img src="/page/icon.svg" alt="" />Isthmus</h1>
    <p>This peer needs to know who you are. <code>mesh token key</code> prints a key: run it where the peer runs, or with your access token.</p>
    <form class="row" onSubmit=${enter}>
      <input type="password" aria-label="API key" placeholder="API key" autocomplete="off" value=${text} onInput=${(event) => setText(event.target.value)} />
      <button type="submit" class="main">Enter</button>
    </form>
    ${key.get() && html`<p class="error">${why}</p>`}
  </section></main>`;
}

render(html`<${Page} />`, document.body);
