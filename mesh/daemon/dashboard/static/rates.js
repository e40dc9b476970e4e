// Rates from the counters that peers report: tokens a second, and bytes a second while weights travel. Pure.

/** Samples of the chart that are kept: ten minutes, one a second. */
const KEPT = 600;
/** Rates are averages over at least this many seconds. */
const WINDOW_S = 5;

/** The marks [time, count] with one more, without those that are not needed to cover the window. */
function marked(marks, at, count) {
  const all = [...marks, [at, count]];
  return all.slice(Math.max(0, all.findLastIndex(([then]) => then <= at - WINDOW_S)));
}

/**
 * A job's figures with their `rate` in tokens a second. Only readings at which the count rose are marked, so a token
 * every few seconds gives a steady rate. It falls once the next token is overdue, and is 0 when nothing runs.
 */
function withRate(former, figures, at) {
  const { tokens, running } = figures;
  const rose = former && tokens > former.tokens;
  if (!former || at < former.at || tokens < former.tokens || (!rose && !running)) return { ...figures, at, marks: [[at, tokens]], rate: 0 };
  const marks = rose ? marked(former.marks, at, tokens) : former.marks;
  const [[began, before], [last]] = [marks[0], marks.at(-1)];
  const span = Math.max(last - began, at - began - (last - began) / (tokens - before));
  return { ...figures, at, marks, rate: tokens > before && span > 0 ? (tokens - before) / span : 0 };
}

/** What the peers counted last, by job. */
export function counted(former, serving) {
  return { ...former, ...Object.fromEntries(Object.entries(serving.jobs).map(([job, figures]) => [job, withRate(former[job], figures, serving.at)])) };
}

/** One more sample of every job's rate: [seconds since 1970, {job: rate}], oldest first. */
export const sampled = (history, at, counts) => [
  ...history.slice(1 - KEPT),
  [at, Object.fromEntries(Object.entries(counts).map(([job, count]) => [job, count.rate]))],
];

/** The marks and the rate of a count of bytes, which begins anew if it falls. */
function paced(marks = [], at, done) {
  const kept = marked(marks.at(-1)?.[1] > done ? [] : marks, at, done);
  const [began, before] = kept[0];
  return { marks: kept, rate: at - began > 0.5 ? (done - before) / (at - began) : 0 };
}

/** A job's loading, with a `rate` in bytes a second in all and for each step. Recordings of 0.1.0 have no steps. */
export function loading(former, at, { loaded_bytes = 0, total_bytes = 0, progress = [] }) {
  const marks = ({ site, step }) => former?.steps.find((each) => each.site === site && each.step === step)?.marks;
  // The owner times transfers, so that all views agree.
  const reported = ({ left_s, done_bytes, total_bytes }) => (left_s ? { rate: (total_bytes - done_bytes) / left_s } : {});
  const steps = progress.map((step) => ({ ...step, ...paced(marks(step), at, step.done_bytes), ...reported(step) }));
  return { loaded_bytes, total_bytes, steps, ...paced(former?.marks, at, loaded_bytes) };
}
