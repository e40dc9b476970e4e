// Places sites so that their distance on the picture is their round trip, as well as a plane allows.

/** Sites that are nearer than this part of the longest round trip are drawn so far apart, to stay legible. */
const LEAST = 0.22;

/** The round trip in ms of the path that a link uses, which may go through a relay. */
export const rttOf = (link) => (link?.via ? link.path_rtt_ms : link?.reachable ? link.rtt_ms : null);

/** Round trips by "a b", a before b: the mean of both directions where both are measured. */
export function distances(links) {
  const found = new Map();
  for (const link of links) {
    const rtt = rttOf(link);
    if (rtt == null) continue;
    const pair = [link.from, link.to].sort().join(" ");
    found.set(pair, found.has(pair) ? (found.get(pair) + rtt) / 2 : rtt);
  }
  return found;
}

/**
 * Positions by site within [0, 1] of both axes. Starts at `former` positions, so that the picture stays calm.
 * The method is stress majorization (SMACOF) with weights of 1/d^2.
 */
export function place(names, rtts, former = new Map()) {
  const longest = Math.max(1e-9, ...rtts.values());
  const wanted = (a, b) => Math.max(LEAST, (rtts.get([a, b].sort().join(" ")) ?? longest) / longest);
  let at = names.map((name, i) => {
    const angle = (2 * Math.PI * i) / names.length;
    return former.get(name) ?? [Math.cos(angle) / 2, Math.sin(angle) / 2];
  });
  for (let round = 0; round < 150; round++) {
    at = at.map(([x, y], i) => {
      let [sum, newX, newY] = [0, 0, 0];
      at.forEach(([otherX, otherY], j) => {
        if (i === j) return;
        const d = wanted(names[i], names[j]);
        const now = Math.hypot(x - otherX, y - otherY) || 1e-6;
        const weight = 1 / (d * d);
        newX += weight * (otherX + (d * (x - otherX)) / now);
        newY += weight * (otherY + (d * (y - otherY)) / now);
        sum += weight;
      });
      return sum ? [newX / sum, newY / sum] : [x, y];
    });
  }
  return new Map(names.map((name, i) => [name, at[i]]));
}

/**
 * Positions turned so that the longest way lies across, and moved into a picture of this width and at most this height.
 * Gives the picture's height as well.
 */
export function fit(positions, width, highest, margin) {
  const points = [...positions.values()];
  const mean = (axis) => points.reduce((sum, point) => sum + point[axis], 0) / points.length;
  const [midX, midY] = [mean(0), mean(1)];
  let [xx, yy, xy] = [0, 0, 0];
  for (const [x, y] of points) {
    xx += (x - midX) ** 2;
    yy += (y - midY) ** 2;
    xy += (x - midX) * (y - midY);
  }
  const angle = -Math.atan2(2 * xy, xx - yy) / 2;
  const turned = points.map(([x, y]) => [
    (x - midX) * Math.cos(angle) - (y - midY) * Math.sin(angle),
    (x - midX) * Math.sin(angle) + (y - midY) * Math.cos(angle),
  ]);
  const range = (axis) => [Math.min(...turned.map((p) => p[axis])), Math.max(...turned.map((p) => p[axis]))];
  const [[left, right], [top, bottom]] = [range(0), range(1)];
  const scale = Math.min((width - 2 * margin) / Math.max(right - left, 1e-6), (highest - 2 * margin) / Math.max(bottom - top, 1e-6));
  const height = Math.min(highest, (bottom - top) * scale + 2 * margin);
  const at = (x, y) => [width / 2 + (x - (left + right) / 2) * scale, height / 2 + (y - (top + bottom) / 2) * scale];
  return { at: new Map([...positions.keys()].map((name, i) => [name, at(...turned[i])])), height };
}
