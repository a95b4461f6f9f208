// Graphs of the metrics that a node stores about itself and its VMs.
// @ts-nocheck

import { call } from "./api.js";
import { h } from "./dom.js";
import { bytes, rate, time } from "./format.js";
import { changesOf, redraw, resource } from "./state.js";
import { card, loaded } from "./widgets.js";

/** Spans to choose from, in seconds. */
const SPANS_S = { "10 min": 600, "1 hour": 3600, "6 hours": 21_600, "2 days": 172_800 };
/** Size of a graph's coordinates. It is stretched to the space that it has. */
const [WIDTH, HEIGHT] = [1000, 100];
/** Steps between two samples from which the line is interrupted. */
const GAP_STEPS = 2;
/** Graphs, each with the least value at its top, so that noise stays small, and its lines by field. */
const GRAPHS = [
  { title: "CPU", format: (permille) => `${permille / 10} %`, top: 1000, lines: { cpu_permille: "" } },
  { title: "Memory", format: bytes, top: 2 ** 20, lines: { memory_bytes: "" } },
  { title: "Disk", format: bytes, top: 2 ** 20, lines: { disk_bytes: "" } },
  {
    title: "Network",
    format: rate,
    top: 2 ** 13,
    lines: { sent_bytes_per_s: "sent", received_bytes_per_s: "received" },
  },
];

/** Time between two marks of the axis in seconds, by the span. */
const MARKS_S = { 600: 120, 3600: 900, 21_600: 3600, 172_800: 43_200 };

/** Returns the marks of the time axis, at round local times: the place as a fraction of the width, and the text. */
function marks(now, spanS) {
  const stepMs = MARKS_S[spanS] * 1000;
  const last = now - ((now - new Date(now).getTimezoneOffset() * 60_000) % stepMs);
  const text = (at) =>
    (spanS > 86_400 ? `${new Date(at).toLocaleDateString("en", { weekday: "short" })} ` : "") + time(at).slice(11, 16);
  return Array.from({ length: spanS / MARKS_S[spanS] }, (_, index) => last - index * stepMs).map((at) => ({
    place: 1 - (now - at) / (spanS * 1000),
    text: text(at),
  }));
}

/** Splits samples where the node or the VM did not run. */
function withoutGaps({ samples, step_s: stepS }) {
  const parts = [];
  samples.forEach((sample, index) => {
    if (index === 0 || sample.at - samples[index - 1].at > GAP_STEPS * stepS * 1000) parts.push([]);
    parts.at(-1).push(sample);
  });
  return parts;
}

/** Describes a graph with the values of the sample nearest to `pointed`, a fraction of its width. */
function graph({ title, format, top: leastTop, lines }, all, capacity, { spanS, pointed, point }) {
  const fields = Object.keys(lines);
  // A host cannot measure the traffic of every guest, or in every run.
  const history = { ...all, samples: all.samples.filter((sample) => fields.every((field) => sample[field] != null)) };
  if (history.samples.length === 0) {
    return h("figure.graph.blank", h("figcaption", h("strong", title)), h("p.empty", "Not measured in this time."));
  }
  const highest = Math.max(...history.samples.flatMap((sample) => fields.map((field) => sample[field])));
  const rounded = leastTop * 2 ** Math.max(0, Math.ceil(Math.log2(highest / leastTop)));
  const top = Math.max(highest, capacity[fields[0]] || (title === "CPU" ? leastTop : rounded));
  const x = (sample) => Math.max(0, WIDTH * (1 - (history.now - sample.at) / (spanS * 1000)));
  const distance = (sample) => Math.abs(x(sample) - (pointed ?? 1) * WIDTH);
  const shown = history.samples.reduce((best, sample) => (distance(sample) <= distance(best) ? sample : best));
  const line = (field, index) =>
    withoutGaps(history).map((part) => {
      const points = part.map((sample) => `${x(sample)},${HEIGHT * (1 - sample[field] / top)}`).join(" ");
      return h(
        `g.series-${index}`,
        index === 0 && h("polygon", { points: `${x(part[0])},${HEIGHT} ${points} ${x(part.at(-1))},${HEIGHT}` }),
        // The closing `h0` makes a single sample a dot.
        h("path", { d: `M${points}h0` }),
      );
    });
  const value = (field, index) => h(`span.series-${index}`, `${format(shown[field])} ${lines[field]}`);
  const onpointermove = ({ clientX, currentTarget }) => {
    const { left, width } = currentTarget.getBoundingClientRect();
    point((clientX - left) / width);
  };
  const axis = marks(history.now, spanS);
  const frame = { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", role: "img" };
  const label = `${title} over time, at most ${format(highest)}`;
  return h(
    "figure.graph",
    h("figcaption", h("strong", title), pointed !== null && h("time", time(shown.at)), fields.map(value)),
    h(
      "svg",
      { ...frame, "aria-label": label, onpointermove, onpointerleave: () => point(null) },
      axis.map(({ place }) => h("line.mark", { x1: place * WIDTH, x2: place * WIDTH, y2: HEIGHT })),
      fields.map(line),
      pointed !== null && h("line", { x1: x(shown), x2: x(shown), y2: HEIGHT }),
    ),
    h("span.top.hint", format(top)),
    h(
      "div.axis.hint",
      axis
        .filter(({ place }) => place > 0.04 && place < 0.96)
        .map(({ place, text }) => h("span", { style: `left:${100 * place}%` }, text)),
    ),
  );
}

/** Follows the history at `urlOf(spanS)`. Returns a function that describes its graphs, given the node that has it,
 * and the capacities by field, which are the tops of the graphs. */
export function historyCard(urlOf, signal) {
  let [spanS, node, history, controller, pointed] = [SPANS_S["1 hour"], null, null, null, null];
  function select(seconds) {
    controller?.abort();
    [spanS, controller] = [seconds, new AbortController()];
    const follows = changesOf("figures", node);
    history = resource(() => call("GET", urlOf(seconds)), AbortSignal.any([signal, controller.signal]), { follows });
    redraw();
  }
  function point(fraction) {
    pointed = fraction;
    redraw();
  }
  const button = ([text, seconds]) =>
    h("button", { "aria-pressed": `${seconds === spanS}`, onclick: () => select(seconds) }, text);
  const graphs = (value, capacity) =>
    value.samples.length === 0
      ? h("p.empty", "There are no metrics for this time yet.")
      : h(
          "div.graphs",
          GRAPHS.map((kind) => graph(kind, value, capacity, { spanS, pointed, point })),
        );
  return (owner, capacity) => {
    if (owner !== node) {
      node = owner;
      select(spanS);
    }
    return card(
      null,
      h("div.toolbar", h("h2", "Usage"), h("div.buttons", Object.entries(SPANS_S).map(button))),
      loaded(history, (value) => graphs(value, capacity)),
    );
  };
}
