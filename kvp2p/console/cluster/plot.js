// A plot over time. The pointer or the arrow keys choose the moment whose values are shown.

import { el, fill, patch } from "../dom.js";
import { timeOfDay } from "../format.js";

const HEIGHT = 100;

// `names` has a name for each line. `draw` takes points `{end, values}` at equal distances, with a
// value for each line. Where nothing is known, `values` is null.
export function plot(title, names, format) {
  let points = [];
  let chosen = null; // an index of `points`; null means the newest known point
  const readout = el("div.readout");
  const axis = el("div.axis", { "aria-hidden": "true" });
  const lines = el("svg", { preserveAspectRatio: "none", "aria-hidden": "true" });
  const cursor = el("div.cursor", { hidden: true });
  const blank = el("div.blank", {}, "Nothing measured yet");
  const slider = { role: "slider", tabindex: 0, "aria-label": title, "aria-valuenow": 0 };
  const area = el("div.area", slider, lines, cursor, blank);
  const times = el("div.times", { "aria-hidden": "true" });
  const caption = el("figcaption", {}, el("strong", {}, title), readout);
  const element = el("figure.plot", {}, caption, axis, area, times);

  area.onpointermove = ({ clientX }) => {
    const { left, width } = area.getBoundingClientRect();
    choose(Math.round(((clientX - left) / width) * (points.length - 1)));
  };
  area.onpointerleave = area.onblur = () => choose(null);
  area.onkeydown = (event) => {
    const all = points.length;
    const steps = { ArrowLeft: -1, ArrowRight: 1, PageDown: -30, PageUp: 30, Home: -all, End: all };
    if (!(event.key in steps)) return;
    event.preventDefault();
    choose((chosen ?? all - 1) + steps[event.key]);
  };

  function choose(index) {
    if (points.length === 0) return;
    chosen = index === null ? null : Math.max(0, Math.min(index, points.length - 1));
    const point =
      points[chosen] ?? points.findLast((candidate) => candidate.values) ?? points.at(-1);
    const time = timeOfDay(point.end * 1000);
    const texts = names.map((name, line) => {
      const value = point.values ? format(point.values[line]) : "-";
      return names.length > 1 ? `${name} ${value}` : value;
    });
    const entry = (text, line) => el(`span.line${line}`, {}, text);
    patch(readout, el("span.note", {}, time), texts.map(entry));
    area.ariaValueMax = points.length - 1;
    area.ariaValueNow = points.indexOf(point);
    area.ariaValueText = `${time}: ${point.values ? texts.join(", ") : "nothing measured"}`;
    cursor.hidden = chosen === null;
    cursor.style.left = `${(100 * chosen) / (points.length - 1)}%`;
  }

  function draw(newPoints) {
    points = newPoints;
    const known = points.flatMap((point) => point.values ?? []);
    const top = roundUp(Math.max(0, ...known));
    const path = (_, line) => el(`path.line${line}`, { d: pathOf(points, line, top) });
    const minutes = Math.round((points.at(-1).end - points[0].end) / 60);
    const labels = [`${minutes} min ago`, `${minutes / 2} min ago`, "now"];
    fill(times, labels.map((text) => el("span", {}, text)));
    blank.hidden = known.length > 0;
    fill(axis, known.length > 0 && [top, top / 2, 0].map((tick) => el("span", {}, format(tick))));
    lines.setAttribute("viewBox", `0 0 ${points.length - 1} ${HEIGHT}`);
    fill(lines, names.map(path).reverse());
    choose(chosen);
  }

  return { element, draw };
}

// A line has gaps where nothing is known. "h0" draws a point that stands alone as a dot.
function pathOf(points, line, top) {
  const step = ({ values }, x) => {
    if (!values) return "";
    const y = (HEIGHT * (1 - values[line] / top)).toFixed(1);
    return points[x - 1]?.values ? `L${x} ${y}` : `M${x} ${y}h0`;
  };
  return points.map(step).join("");
}

// Return the next number that makes a readable axis.
function roundUp(value) {
  if (value === 0) return 1;
  const unit = 10 ** Math.floor(Math.log10(value));
  return unit * [1, 2, 3, 4, 6, 8, 10].find((factor) => unit * factor >= value * 0.999);
}
