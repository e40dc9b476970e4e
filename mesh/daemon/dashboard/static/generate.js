// One answer of a conversation, over the same API that tools use. Times are in seconds.
import { events, post } from "/page/live.js";

/** How many of an answer's last passes through the ring are kept. */
const MAX_PASSES = 60;

/** The messages for the model. A question that got no answer is left out, because chat templates want roles to alternate. */
function messages({ system, exchanges }) {
  const history = exchanges.slice(0, -1).filter(({ answer }) => answer.content);
  return [
    ...(system.trim() ? [{ role: "system", content: system }] : []),
    ...history.flatMap((each) => [userMessage(each), { role: "assistant", content: each.answer.content }]),
    userMessage(exchanges.at(-1)),
  ];
}

function userMessage({ question, images = [] }) {
  const parts = [...images.map((url) => ({ type: "image_url", image_url: { url } })), { type: "text", text: question }];
  return { role: "user", content: images.length ? parts : question };
}

/**
 * Yields {answer, passes} after each event. A pass is {number, text, stages, links}: one trip round the ring as the
 * workers measured it, and the text that it gave. The answer's waits are measured here, and its rate by the peer. Throws the peer's errors.
 */
export async function* generate(job, conversation, signal) {
  const options = { temperature: conversation.temperature, stream: true, stream_options: { include_usage: true }, timings: true };
  const now = () => performance.now() / 1000;
  const began = now();
  const response = await post("/v1/chat/completions", { model: job, messages: messages(conversation), ...options }, signal);
  const answer = { content: "", reasoning: "" };
  let [passes, last] = [[], null];
  for await (const { data } of events(response)) {
    if (data === "[DONE]") return;
    if (!data) continue;
    const part = JSON.parse(data);
    if (part.error) throw new Error(part.error.message);
    if (part.usage) answer.tokens = part.usage.completion_tokens;
    const { delta = {}, timings, finish_reason: finish } = part.choices[0] ?? {};
    const text = (delta.reasoning_content ?? "") + (delta.content ?? "");
    answer.reasoning += delta.reasoning_content ?? "";
    answer.content += delta.content ?? "";
    // Rounded as in the other views' documents, so that the last digit shown is the same.
    if (finish) Object.assign(answer, { finish, pauses: timings?.pauses, rate: Number(timings?.decode_tokens_per_s?.toFixed(4) ?? 0) });
    if (text) {
      answer.first_s ??= now() - began;
      answer.gap_s = Math.max(answer.gap_s ?? 0, now() - (last ?? now()));
      last = now();
    }
    // The last event has the timings of the whole answer, and accepted draft tokens have none of their own.
    const former = passes.at(-1);
    if (timings?.stages?.length && !finish) passes = [...passes.slice(1 - MAX_PASSES), { number: (former?.number ?? 0) + 1, text, stages: timings.stages, links: timings.links }];
    else if (former && !finish) passes = [...passes.slice(0, -1), { ...former, text: former.text + text }];
    yield { answer: { ...answer }, passes };
  }
  throw new Error("the connection ended before the answer did");
}
