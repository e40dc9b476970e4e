// What the owner of this site can do to it: pause, resume and invite.
import { html, useEffect, useState } from "/page/vendor/htm-preact.js";
import { post, request } from "/page/live.js";
import { Line, Ticked } from "/page/words.js";

/** The document of `/page/site`: what the reader may do here. Empty until it has come, or if it cannot be fetched. */
export function useRights() {
  const [rights, setRights] = useState({});
  useEffect(() => void request("/page/site").then((response) => response.json()).then(setRights, () => {}), []);
  return rights;
}

/** Posts a body, and returns how that went: {pending}, {error} or the {reply}. Its button is never `disabled`, which would lose the focus. */
function usePost(path) {
  const [outcome, setOutcome] = useState({});
  const send = (body) => {
    if (outcome.pending) return;
    setOutcome({ pending: true });
    post(path, body).then((response) => response.json()).then((reply) => setOutcome({ reply }), (error) => setOutcome({ error: error.message }));
  };
  return [outcome, send];
}

const Failure = ({ error }) => error && html`<p class="error" role="alert"><${Ticked} text=${error} /></p>`;

/** Resuming ends only the owner's pause, and none by the terms of lending. */
export function Pause({ site }) {
  const [outcome, send] = usePost("/page/pause");
  const paused = site.cause === "by its owner";
  return html`<button type="button" class="small" aria-disabled=${outcome.pending} onClick=${() => send({ paused: !paused })}>${paused ? "Resume" : "Pause"}</button>
    <${Failure} ...${outcome} />`;
}

/** The invitation stays in this component, so it is in no recording, and gone when the reader leaves the view. */
export function Invite() {
  const [outcome, send] = usePost("/page/invitations");
  return html`<p><button type="button" class="main" aria-disabled=${outcome.pending} onClick=${() => send({})}>Invite a site</button></p>
    <${Failure} ...${outcome} />
    ${outcome.reply && html`<${Line} label="invitation" text=${outcome.reply.invitation} />
      <p class="quiet">Send it privately. At the new site, save it as the file <code>invitation</code>, and run:</p>
      <${Line} label="join with it" text="mesh join invitation" />`}`;
}
