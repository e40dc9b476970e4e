// Tokens used by each user and device time given by each site, by day.
import { html, useEffect, useState } from "/page/vendor/htm-preact.js";
import { request } from "/page/live.js";
import { Table, amount, duration, none } from "/page/words.js";

const REFRESH_MS = 10000;
const time = (value) => (value ? duration(value) : none);

export function Usage() {
  const [{ users = [], sites = [], costs = [], error }, setReport] = useState({});
  useEffect(() => {
    const look = () => request("/page/usage").then((response) => response.json()).then(setReport, (failure) => setReport({ error: failure.message }));
    const timer = setInterval(look, REFRESH_MS);
    look();
    return () => clearInterval(timer);
  }, []);
  return html`<section id="usage" aria-labelledby="usage-title">
    <h2 id="usage-title">Usage</h2>
    ${users.length + sites.length === 0 && html`<p class="quiet">${error ?? "Nothing was used in the last seven days."}</p>`}
    ${users.length > 0 && html`<${Table} caption="Tokens used" columns=${["day (UTC)", "user", ">requests", ">prompt tokens", ">answer tokens"]}
      rows=${users.map((each) => ({ key: each.day + each.user, cells: [each.day, each.user, ...[each.requests, each.prompt_tokens, each.completion_tokens].map((count) => count.toLocaleString())] }))} />`}
    ${sites.length > 0 && html`<${Table} caption="Device time given" columns=${["day (UTC)", "site", ">held", ">active", ...(costs.length ? [">cost"] : [])]}
      rows=${sites.map((each) => ({ key: each.day + each.site, cells: [each.day, each.site, time(each.held_s), time(each.active_s), ...(costs.length ? [amount(each.cost)] : [])] }))} />`}
    ${costs.length > 0 && html`<${Table} caption="Cost" columns=${["day (UTC)", ">all sites", ">for a million answer tokens"]}
      rows=${costs.map((each) => ({ key: each.day, cells: [each.day, amount(each.cost), amount(each.per_million_tokens)] }))} />`}
  </section>`;
}
