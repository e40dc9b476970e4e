// The chat: conversations, the exchanges of one of them, and beside it the ring that answers.
import { html, useEffect, useLayoutEffect, useRef, useState } from "/page/vendor/htm-preact.js";
import { newId, useConversations, useDraft } from "/page/conversations.js";
import { generate } from "/page/generate.js";
import { Thumbnail, imageOf } from "/page/images.js";
import { Advice, Progress } from "/page/jobs.js";
import { Markdown } from "/page/markdown.js";
import { Ring } from "/page/ring.js";
import { Shortfalls, ringsOf, serves, sitesOf } from "/page/rings.js";
import { Confirm, Copy, Ticked, called, condition, ended, perSecond, seconds, shortened } from "/page/words.js";

/** How often an answer is drawn and stored while it is generated. Drawing each token of a fast model would stall the tab. */
const [DRAW_MS, STORE_MS] = [80, 1000];
/** The log follows the answer while the reader is within so many pixels of its end. */
const NEAR_END = 60;

/** `call` runs `work` at once, or at the end of the pause that follows its last run. `cancel` drops a run that is due. */
function throttled(work, pause_ms) {
  let [timer, due] = [null, false];
  const call = () => {
    due = timer !== null;
    if (due) return;
    work();
    timer = setTimeout(() => {
      timer = null;
      if (due) call();
    }, pause_ms);
  };
  return { call, cancel: () => clearTimeout(timer) };
}

const length = ({ content, reasoning = "" }) => content.length + reasoning.length;

/** The answer to keep. A new one replaces the `former` once it is complete, or has got further than an incomplete one. */
function better(former, answer) {
  if (!former || length(former) === 0 || (answer.finish && length(answer) > 0)) return answer;
  return former.finish || length(former) > length(answer) ? former : answer;
}

/** A state with a value for each conversation, by its id. */
function useEach() {
  const [values, setValues] = useState(new Map());
  return [values, (id, value) => setValues((former) => new Map(former).set(id, value))];
}

/** `wanted` is the id of a job that another view has chosen, and `want` clears it. A peer that is `gone` takes no message. */
export function Chat({ hidden, gone, jobs, details, loads, wanted, want }) {
  const store = useConversations();
  const { current } = store;
  const [text, setText] = useDraft("text", "");
  /** The images of the next message, and the error of the last attempt to add some. */
  const [images, setImages] = useDraft("images", []);
  const [imageError, setImageError] = useState("");
  /** The `answer` that is being generated, the id of its `exchange`, and the `controller` that aborts it. */
  const [runs, setRunning] = useEach();
  /** The `error` of the last retry, if its `exchange` has kept its former answer. */
  const [failures, setFailed] = useEach();
  /** The `passes` through the ring of the last answer, and its `job`. */
  const [traces, setTraced] = useEach();
  const [running, failed, traced] = [runs, failures, traces].map((each) => each.get(current.id));
  /** What is shown in place of the log on a narrow screen: "conversations" or "ring". */
  const [panel, setPanel] = useState("");
  const [settings, setSettings] = useState(false);
  const [log, input, chooser, following] = [useRef(null), useRef(null), useRef(null), useRef(true)];
  useLayoutEffect(() => {
    if (following.current) log.current.scrollTo(0, log.current.scrollHeight);
  }, [current, running, hidden, panel]);
  useEffect(() => {
    // On a touch screen this would open the keyboard over the page.
    if (!hidden && matchMedia("(hover: hover)").matches) input.current.focus();
  }, [hidden]);

  const served = jobs.filter((job) => !ended(job) && !job.workload);
  // A model that was started again has another job, so a conversation remembers the name.
  const named = served.filter((each) => called(each) === current.model);
  const job = served.find((each) => each.job === wanted) ?? [...named, ...served.filter((each) => each.state === "ready"), ...served][0];
  const rings = ringsOf(job, details[job?.job]?.plan);
  const busy = Boolean(running);
  const readsImages = details[job?.job]?.plan?.model?.vision_elements > 0;
  const attach = async (files) => {
    for (const file of files) {
      if (file === files[0]) setImageError("");
      await imageOf(file).then((url) => setImages((others) => [...others, url]), (error) => setImageError(error.message));
    }
  };

  const answer = async (earlier, exchange) => {
    const controller = new AbortController();
    const model = called(job);
    let [latest, passes] = [{ content: "", reasoning: "", model }, []];
    const draw = () => {
      setRunning(current.id, { exchange: exchange.id, answer: latest, controller });
      setTraced(current.id, { job: job.job, passes });
    };
    const save = () => store.saveExchange(exchange, model, (former) => {
      const kept = better(former, latest);
      setFailed(current.id, kept === latest ? null : { exchange: exchange.id, error: latest.error });
      return kept;
    });
    following.current = true;
    save();
    draw();
    store.open(current.id);
    const updates = [throttled(draw, DRAW_MS), throttled(save, STORE_MS)];
    // A reload would otherwise look like a broken connection.
    const leaving = () => (controller.abort(), save());
    addEventListener("beforeunload", leaving);
    try {
      for await (const grown of generate(job.job, { ...current, exchanges: [...earlier, exchange] }, controller.signal)) {
        [latest, passes] = [{ ...grown.answer, model }, grown.passes];
        for (const update of updates) update.call();
      }
    } catch (error) {
      if (!controller.signal.aborted) latest = { ...latest, error: error instanceof TypeError ? "The connection to the peer broke." : error.message };
    }
    removeEventListener("beforeunload", leaving);
    for (const update of updates) update.cancel();
    save();
    draw();
    setRunning(current.id, null);
  };
  const send = (event) => {
    event.preventDefault();
    if (!text.trim() || !job || running || gone) return;
    setText("");
    setImages([]);
    setImageError("");
    input.current.focus();
    answer(current.exchanges, { id: newId(), question: text.trim(), images });
  };
  const again = () => {
    input.current.focus();
    answer(current.exchanges.slice(0, -1), current.exchanges.at(-1));
  };
  const show = (opening) => {
    opening();
    want("");
    following.current = true;
    setPanel("");
    input.current.focus();
  };
  const toggle = (name, label) => html`<button type="button" class="toggle-${name}" aria-expanded=${panel === name} aria-controls=${name} onClick=${() => setPanel(panel === name ? "" : name)}>${label}</button>`;

  return html`<section id="chat" class=${panel && `with-${panel}`} hidden=${hidden} aria-label="Chat">
    <${Conversations} ...${{ store, runs, show }} />
    <div class="toolbar">
      <label class="picker"><span aria-hidden="true">${job ? called(job) : "No model"}</span>
        <select aria-label="Model" value=${job?.job} disabled=${!job} onChange=${(event) => want(event.target.value)}>
          ${served.map((each) => html`<option key=${each.job} value=${each.job}>${called(each)}${condition(each) === "ready" ? "" : ` (${condition(each)})`}</option>`)}
        </select>
      </label>
      <div class="actions">
        ${toggle("conversations", "Chats")}
        <button type="button" aria-expanded=${settings} onClick=${() => setSettings(!settings)}>System prompt${current.system.trim() && html`<i class="dot set" title="is set"></i>`}</button>
        ${toggle("ring", "Ring")}
      </div>
      ${settings && html`<fieldset class="settings" disabled=${busy}>
        <textarea rows="3" aria-label="System prompt" placeholder="How the model should behave in this chat" value=${current.system} onInput=${(event) => store.configure({ system: event.target.value })}></textarea>
        <label>Temperature <input type="range" min="0" max="2" step="0.1" value=${current.temperature} onInput=${(event) => store.configure({ temperature: Number(event.target.value) })} /> <output>${Number(current.temperature).toFixed(1)}</output></label>
      </fieldset>`}
    </div>
    <div class="log" ref=${log} role="log" tabindex="0" aria-label="Conversation" aria-busy=${busy}
      onScroll=${({ target }) => (following.current = target.scrollHeight - target.scrollTop - target.clientHeight < NEAR_END)}>
      ${current.exchanges.map((each, i) => {
        const last = i === current.exchanges.length - 1;
        const [key, grows] = [`${current.id} ${each.id}`, busy && running.exchange === each.id];
        const shown = grows ? running.answer : failed?.exchange === each.id && failed.error ? { ...each.answer, error: failed.error } : each.answer;
        return html`<${Exchange} key=${key} ...${each} answer=${shown} busy=${grows} again=${last && job && !running && !gone && again} />`;
      })}
      ${current.exchanges.length === 0 && html`<${Welcome} ...${{ job, rings }} />`}
      ${gone && html`<p class="notice">This page's peer is gone, so no message can be sent. Yours stays here until it is back.</p>`}
      ${!gone && job?.condition === "degraded" && html`<div class="notice"><p><b>${called(job)}</b> answers, but is degraded.</p><${Shortfalls} job=${job} /></div>`}
      ${!gone && job && job.state !== "ready" && html`<div class="notice"><p><b>${called(job)}</b> ${condition(job) === "waiting" && job.advice ? html`cannot answer: <${Advice} ...${job.advice} />` : `is ${condition(job)}. Messages wait until it is ready.`}</p>
        <${Progress} ...${{ job, load: loads[job.job], plan: details[job.job]?.plan }} /></div>`}
      ${!gone && !job && current.exchanges.length > 0 && html`<p class="notice">No model is served. <a href="#models">Start one</a> to go on.</p>`}
    </div>
    <form class="composer" onSubmit=${send}>
      ${store.unsaved && html`<p class="error" role="alert">The browser's storage is full, so a chat would not survive a reload. Delete older ones.</p>`}
      ${imageError && html`<p class="error" role="alert">${imageError}</p>`}
      ${images.length > 0 && html`<div class="row attached">${images.map((url, i) => html`<button key=${i} type="button" aria-label=${`Remove image ${i + 1}`}
        onClick=${() => (setImages(images.filter((_, other) => other !== i)), input.current.focus())}><${Thumbnail} url=${url} />×</button>`)}</div>`}
      <div class="field">
        ${readsImages && html`<button type="button" aria-label="Attach an image" title="Attach an image" onClick=${() => chooser.current.click()}>+</button>
          <input ref=${chooser} type="file" accept="image/*" multiple hidden onChange=${({ target }) => (attach([...target.files]), (target.value = ""))} />`}
        <textarea ref=${input} rows="1" aria-label="Message" placeholder="Write a message" value=${text} onInput=${(event) => setText(event.target.value)}
          onPaste=${(event) => readsImages && attach([...event.clipboardData.files])}
          onKeyDown=${(event) => (event.key === "Enter" && !event.shiftKey && !event.isComposing ? send(event) : event.key === "Escape" && running?.controller.abort())}></textarea>
        ${running
          ? html`<button key="stop" type="button" onClick=${() => (running.controller.abort(), input.current.focus())}>Stop</button>`
          : html`<button key="send" type="submit" class="main" disabled=${!job || gone || !text.trim()}>Send</button>`}
      </div>
      <small>The sites that hold the model's layers can read what you write.</small>
    </form>
    ${!hidden && html`<${Ring} rings=${rings} passes=${traced && traced.job === job?.job ? traced.passes : []} running=${running?.controller} />`}
  </section>`;
}

function Conversations({ store, runs, show }) {
  const begin = useRef(null);
  // The button that had the focus goes with its chat.
  const remove = (id) => (store.remove(id), begin.current.focus());
  return html`<aside id="conversations" aria-label="Chats">
    <button ref=${begin} type="button" onClick=${() => show(store.begin)}>New chat</button>
    <ul>${store.all.map(({ id, system, exchanges }) => {
      const title = shortened(exchanges[0]?.question ?? system, 44).replace(/\s+\S{0,12}…$/, "…");
      return html`<li key=${id} class=${id === store.current.id ? "chosen" : ""}>
        <button type="button" class="title" aria-current=${id === store.current.id} onClick=${() => show(() => store.open(id))}>${title}</button>
        ${!runs.get(id) && html`<${Confirm} label=${`Delete the chat ${title}`} verb="Delete" act=${() => remove(id)}>×</${Confirm}>`}
      </li>`;
    })}</ul>
    ${store.unreadable > 0 && html`<p class="error">${store.unreadable} stored ${store.unreadable > 1 ? "chats are" : "chat is"} damaged or of a later release, and left untouched.</p>`}
    <small>Chats stay in this browser.</small>
  </aside>`;
}

function Welcome({ job, rings }) {
  if (!job) {
    return html`<div class="welcome"><h2>No model is served yet</h2>
      <p class="quiet">Isthmus spreads a model over the devices of your sites. Start one, and chat with it here.</p>
      <a class="button main" href="#models">Choose a model</a></div>`;
  }
  const sites = [...new Set(rings.filter(serves).flatMap(sitesOf))];
  return html`<div class="welcome"><h2>Ask ${called(job)}</h2>
    ${sites.length > 0 && html`<p class="quiet">It runs at ${new Intl.ListFormat("en-GB").format(sites)}.</p>`}</div>`;
}

function Exchange({ question, images = [], answer, busy, again }) {
  return html`<div class="turn user">${images.map((url) => html`<${Thumbnail} url=${url} />`)}<div class="verbatim">${question}</div></div>
    <div class="turn assistant">
      ${answer.reasoning && html`<details class="reasoning"><summary>${busy && !answer.content ? "Reasoning…" : "Reasoning"}</summary><${Markdown} text=${answer.reasoning} /></details>`}
      <${Markdown} text=${answer.content} />
      ${answer.error && html`<p class="error" role="alert"><${Ticked} text=${answer.error} /></p>`}
      ${answer.finish === "length" && html`<p class="quiet">The answer has reached its length limit. If the chat has filled the model's context, begin a new chat.</p>`}
      ${answer.pauses?.map((pause) => html`<p class="quiet pause">It paused for ${seconds(pause.seconds)} and went on where it had stopped. Cause: ${pause.cause}.</p>`)}
      <footer>
        ${busy ? html`<i class="pulse"></i>` : answer.content && html`<${Copy} text=${answer.content} label="answer" />`}
        ${again && html`<button type="button" class="small" onClick=${again}>Retry</button>`}
        <small>${figures(answer, busy)}</small>
      </footer>
    </div>`;
}

function figures({ model, first_s, rate, gap_s, tokens, finish, error }, busy) {
  return [
    model,
    first_s == null ? busy && "waiting for the first token" : `first token after ${seconds(first_s)}`,
    tokens > 1 && `${tokens} tokens${rate ? `, ${perSecond(rate)} a second` : ""}`,
    gap_s > 1 && `longest pause ${seconds(gap_s)}`,
    !busy && !finish && !error && "stopped",
  ].filter(Boolean).join(" · ");
}
