// Places sites on a map of the world. The page loads this module, with its libraries, only to show one.
import "/page/vendor/d3-array.js";
import "/page/vendor/d3-geo.js";
import "/page/vendor/topojson-client.js";

const world = await (await fetch("/page/vendor/land-110m.json")).json();
const LAND = topojson.feature(world, world.objects.land);
/** Degrees that are shown around every site: the coasts are too coarse for a closer look. */
const AROUND = 5;
/** Pixels between sites of one city, so that each can be seen and chosen. */
const APART = 9;

/**
 * Positions by site in a picture of this width and at most this height, its height, and the land as an SVG path.
 * `locations` are [latitude, longitude] by site.
 */
export function project(locations, width, highest, margin) {
  const points = [...locations.values()].map(([latitude, longitude]) => [longitude, latitude]);
  const height = Math.min(highest, Math.round(width * 0.55));
  // The bounds take the short way round, also over the date line.
  const [[west], [east]] = d3.geoBounds({ type: "MultiPoint", coordinates: points });
  const middle = (west + east + (east < west ? 360 : 0)) / 2;
  const shown = { type: "GeometryCollection", geometries: points.map((point) => d3.geoCircle().center(point).radius(AROUND)()) };
  const projection = d3.geoNaturalEarth1().rotate([-middle, 0])
    .fitExtent([[margin, margin / 2], [width - margin, height - margin / 2]], shown)
    .clipExtent([[0, 0], [width, height]]);
  const at = new Map();
  [...locations.keys()].forEach((name, i) => at.set(name, free(projection(points[i]), [...at.values()])));
  return { at, height, land: d3.geoPath(projection).digits(1)(LAND) };
}

/** The first position on a spiral around a point that is `APART` from all those `taken`. */
function free([x, y], taken) {
  for (let step = 0; ; step++) {
    const [newX, newY] = [x + (step / 4) * Math.sin(step), y + (step / 4) * Math.cos(step)];
    if (!taken.some(([otherX, otherY]) => Math.hypot(newX - otherX, newY - otherY) < APART)) return [newX, newY];
  }
}
