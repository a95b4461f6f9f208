// Fields for the schedules of backups and snapshots, for their retention, and for the hours of a limit.

import { h } from "../dom.js";
import { picker } from "./picker.js";
import { INTERVAL, formatQuantity, parseQuantity, quantityControls } from "./quantity.js";

/** @typedef {import("./picker.js").Controls} Controls */
/** @typedef {{ period: string, time: string, zone: string, interval: import("./quantity.js").Quantity }} Schedule */
/** @typedef {{ rule: string, counts: Record<string, string> }} Retention */

const WEEKDAYS = ["Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday"];
/** @type {[string, string][]} */
const PERIODS = [
  ["hourly", "every hour"],
  ["daily", "every day"],
  ["weekly", "every week"],
  ...WEEKDAYS.map((day) => /** @type {[string, string]} */ ([day.slice(0, 3).toLowerCase(), `every ${day}`])),
  ["monthly", "every month"],
  ["interval", "at an interval…"],
];
const ZONES = ["UTC", ...Intl.supportedValuesOf("timeZone").filter((zone) => zone !== "UTC")];
/** Suffix and title of each count of a retention. */
const COUNTS = { "": "latest", h: "hourly", d: "daily", w: "weekly", mo: "monthly", y: "yearly" };
const BACKUP_RULES = ["7d,4w,6mo", "7d", "14d,8w,12mo,3y", "all"];
const SNAPSHOT_RULES = ["24", "7", "24h,7d", "all"];

const hasTime = (/** @type {Schedule} */ { period }) => !["", "hourly", "interval"].includes(period);

/** @type {(text: string) => Schedule} */
function parseSchedule(text) {
  const [, period = "", time = "", zone = "UTC"] = /^([^@ ]*)(?:@(\S+))?(?: (.+))?$/.exec(text) ?? [];
  const isInterval = /^\d/.test(period);
  return {
    period: isInterval ? "interval" : period,
    time: time && time.padStart(5, "0"),
    zone,
    interval: parseQuantity(isInterval ? period : "6h", INTERVAL),
  };
}

/** @param {Schedule} schedule */
function formatSchedule(schedule) {
  const { period, time, zone, interval } = schedule;
  if (period === "interval") return formatQuantity(interval);
  if (!hasTime(schedule)) return period;
  return period + (time && `@${time}`) + (zone === "UTC" ? "" : ` ${zone}`);
}

function browserZone() {
  const { timeZone } = Intl.DateTimeFormat().resolvedOptions();
  return ZONES.includes(timeZone) ? timeZone : "UTC";
}

const zoneChoices = () => ZONES.map((zone) => /** @type {[string, string]} */ ([zone, zone]));

/** Returns the schedule of a backup at two in the morning, by the clock of this browser. */
export const nightly = () => formatSchedule({ ...parseSchedule("daily@02:00"), zone: browserZone() });

/** Returns a schedule in words. @param {string} text */
export function scheduleText(text) {
  const schedule = parseSchedule(text);
  if (schedule.period === "interval") return `every ${text}`;
  const period = PERIODS.find(([word]) => word === schedule.period)?.[1] ?? text;
  return schedule.time ? `${period} at ${schedule.time} ${schedule.zone}` : period;
}

/** @type {(label: string, schedule: Schedule, controls: Controls, mayBeNever: boolean) => Content} */
function scheduleControls(label, schedule, controls, mayBeNever) {
  const { input, select } = controls;
  return [
    select(label, schedule, "period", mayBeNever ? [["", "never"], ...PERIODS] : PERIODS),
    schedule.period === "interval" &&
      quantityControls(`${label}: interval`, schedule.interval, INTERVAL, controls, { required: true }),
    hasTime(schedule) && [
      input(`${label}: time`, schedule, "time", { type: "time" }),
      select(`${label}: time zone`, schedule, "zone", zoneChoices()),
    ],
  ];
}

/** @param {string} text */
const countsOf = (text) =>
  Object.fromEntries([...text.matchAll(/(\d+)([a-z]*)/g)].map(([, number, suffix]) => [suffix, number]));

/** Returns a retention in words. @param {string} text */
export function retentionText(text) {
  const counts = countsOf(text);
  const given = Object.entries(COUNTS).filter(([suffix]) => counts[suffix]);
  return given.map(([suffix, title]) => `${counts[suffix]} ${title}`).join(", ") || text;
}

/** @type {(text: string, rules: string[]) => Retention} */
function parseRetention(text, rules) {
  const rule = text || rules[0];
  return { rule: rules.includes(rule) ? rule : "custom", counts: countsOf(rule) };
}

/** @param {Retention} retention */
function formatRetention({ rule, counts }) {
  if (rule !== "custom") return rule;
  const given = Object.keys(COUNTS).filter((suffix) => Number(counts[suffix]) > 0);
  return given.map((suffix) => `${Number(counts[suffix])}${suffix}`).join(",");
}

/** @type {(label: string, retention: Retention, rules: string[], controls: Controls) => Content} */
function retentionControls(label, retention, rules, { input, select }) {
  const choices = rules.map((rule) => /** @type {[string, string]} */ ([rule, `keep ${retentionText(rule)}`]));
  // Without any count, the text would be empty and mean the default.
  const attributes = { type: "number", min: 0, placeholder: "0", required: !formatRetention(retention) };
  const counts = Object.entries(COUNTS).map(([suffix, title]) =>
    h("label", title, input(`${label}: ${title}`, retention.counts, suffix, attributes)),
  );
  return [
    select(label, retention, "rule", [...choices, ["custom", "keep other numbers…"]]),
    retention.rule === "custom" && h("div.counts", counts),
  ];
}

/** @typedef {(label: string, name: string, text: string, kind?: string) => HTMLElement} Field */

/** Returns a field for a schedule. An empty text means `usual`, or never if that is empty too. @type {(usual: string) => Field} */
export const scheduleField = (usual) => (label, name, text, kind) =>
  picker({
    label,
    name,
    text,
    kind: `wide ${kind ?? ""}`,
    parse: (text) => parseSchedule(text || usual),
    format: formatSchedule,
    view: (schedule, controls) => scheduleControls(label, schedule, controls, !usual),
  });

/** Creates the field for the retention of backups. @type {Field} */
export const retentionField = (label, name, text, kind) =>
  picker({
    label,
    name,
    text,
    kind: `wide ${kind ?? ""}`,
    parse: (text) => parseRetention(text, BACKUP_RULES),
    format: formatRetention,
    view: (retention, controls) => retentionControls(label, retention, BACKUP_RULES, controls),
  });

/** Splits a text such as `daily@02:00:7` into the schedule and the retention of snapshots. @param {string} text */
export const splitSnapshots = (text) => /^(?:(.*):([^:]*))?$/.exec(text)?.slice(1) ?? [];

/** Creates the field for the schedule of snapshots, with their retention. @type {Field} */
export const snapshotsField = (label, name, text) =>
  picker({
    label,
    name,
    text,
    kind: "wide",
    parse(text) {
      const [schedule = "", retention = ""] = splitSnapshots(text);
      return { schedule: parseSchedule(schedule), retention: parseRetention(retention, SNAPSHOT_RULES) };
    },
    format: ({ schedule, retention }) => schedule.period && `${formatSchedule(schedule)}:${formatRetention(retention)}`,
    view: ({ schedule, retention }, controls) => [
      scheduleControls(label, schedule, controls, true),
      schedule.period && retentionControls(`${label}: retention`, retention, SNAPSHOT_RULES, controls),
    ],
  });

/** Creates the field for hours such as `08:00-23:00 Europe/Berlin`. An empty text means the whole day. @type {Field} */
export const hoursField = (label, name, text) =>
  picker({
    label,
    name,
    text,
    kind: "wide",
    parse(text) {
      const [, start = "08:00", end = "23:00", zone = text ? "UTC" : browserZone()] =
        /^(\S+?)-(\S+)(?: (.+))?$/.exec(text) ?? [];
      return { kind: text && "hours", start, end, zone };
    },
    format: ({ kind, start, end, zone }) => kind && `${start}-${end}${zone === "UTC" ? "" : ` ${zone}`}`,
    view: (hours, { input, select }) => [
      select(label, hours, "kind", [
        ["", "all day"],
        ["hours", "between…"],
      ]),
      hours.kind && [
        input(`${label}: start`, hours, "start", { type: "time", required: true }),
        input(`${label}: end`, hours, "end", { type: "time", required: true }),
        select(`${label}: time zone`, hours, "zone", zoneChoices()),
      ],
    ],
  });
