// Where the names of sites and the figures of links stand on the picture.
import { textWidth } from "/page/words.js";

/** Pixels: the size of the font. */
export const HIGH = 13;

/**
 * Positions {x, y} of `names`, by name, and of `figures`, which are [site, site, text]. Each prefers the side that is
 * away from the middle. On a `sparse` picture one that finds no free place is left out: the tables have it.
 * `text(site)` is what is written for a name. None reaches beyond the picture's `width`.
 */
export function labels(at, { radius, width: pictureWidth, sparse, text: written }, names, figures) {
  const points = [...at.values()];
  const [midX, midY] = [0, 1].map((axis) => points.reduce((sum, point) => sum + point[axis], 0) / points.length);
  const taken = points.map(([x, y]) => [x, y, 2 * radius]);
  const put = (text, wanted) => {
    const width = textWidth(text, HIGH);
    const places = wanted.map(([x, y]) => [Math.min(Math.max(x, width / 2 + 8), pictureWidth - width / 2 - 8), y]);
    const free = ([x, y]) => taken.every(([otherX, otherY, other]) => Math.abs(x - otherX) >= (width + other) / 2 || Math.abs(y - otherY) >= HIGH);
    places.sort((a, b) => Math.hypot(b[0] - midX, b[1] - midY) - Math.hypot(a[0] - midX, a[1] - midY));
    const place = places.find(free) ?? (sparse ? null : places[0]);
    if (place) taken.push([...place, width]);
    return place && { x: place[0], y: place[1] + 4 };
  };
  const name = (site) => {
    const [x, y] = at.get(site);
    return [site, put(written(site), [1, -1].map((side) => [x, y + side * (radius + 11)]))];
  };
  const figure = ([a, b, text]) => {
    const [[x1, y1], [x2, y2]] = [at.get(a), at.get(b)];
    const length = Math.hypot(x2 - x1, y2 - y1) || 1;
    const where = put(text, [1, -1].map((side) => [(x1 + x2) / 2 + (14 * side * (y2 - y1)) / length, (y1 + y2) / 2 - (10 * side * (x2 - x1)) / length]));
    return where && { ...where, text };
  };
  return { names: new Map(names.map(name).filter(([, where]) => where)), figures: figures.map(figure).filter(Boolean) };
}
