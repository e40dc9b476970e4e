// The lines to copy: for tools that speak one of the APIs, and for a site that joins.
import { html } from "/page/vendor/htm-preact.js";
import { key } from "/page/live.js";
import { Invite, useRights } from "/page/site.js";
import { Line, called } from "/page/words.js";

export function Connect({ here, jobs }) {
  const rights = useRights();
  const ready = jobs.find((job) => job.state === "ready" && !job.workload);
  const secret = key.get() ? "YOUR_KEY" : "any";
  const body = JSON.stringify({ ...(ready && { model: called(ready) }), messages: [{ role: "user", content: "Why is the sky blue?" }] });
  const header = key.get() ? ` -H 'Authorization: Bearer ${secret}'` : "";
  return html`<section id="connect" aria-labelledby="connect-title">
    <h2 id="connect-title">Connect a tool</h2>
    <p class="quiet">This peer speaks the APIs of OpenAI, Anthropic and Ollama.</p>
    <${Line} label="point OpenAI's clients here" text=${`export OPENAI_BASE_URL=${location.origin}/v1 OPENAI_API_KEY=${secret}`} />
    <${Line} label="point Anthropic's clients here" text=${`export ANTHROPIC_BASE_URL=${location.origin} ANTHROPIC_AUTH_TOKEN=${secret}`} />
    ${!key.get() && html`<${Line} label="point ollama here" text=${`export OLLAMA_HOST=${location.origin}`} />`}
    <${Line} label="ask with curl" text=${`curl ${location.origin}/v1/chat/completions${header} --json '${body.replaceAll("'", "'\\''")}'`} />
  </section>
  <section id="join" aria-labelledby="join-title">
    <h2 id="join-title">Add a site</h2>
    ${here.cluster == null
      ? html`<${Line} label="join from this machine" text=${`mesh up --site NAME --listen 127.0.0.1:0 --join ${here.address} --data-dir NAME`} />
        <p class="quiet">On this machine and account. Sites on other machines need a cluster: <code>mesh cluster create</code>.</p>`
      : rights.may_invite ? html`<p class="quiet">An invitation lets one site join, within an hour.</p><${Invite} />`
      : html`<${Line} label="make an invitation" text="mesh invite > invitation" />
        <${Line} label="join with it" text="mesh join invitation" />
        <p class="quiet">The first as an administrator at ${rights.issuer ?? "the site of the cluster's authority"}, the second at the new site. An invitation is valid once, for an hour.</p>`}
  </section>`;
}
