// The limits and rights of a stream, and its metadata as it is stored.
import { address, facts, keepShown, make, note, showText, table } from "./tools.js";

const LIMITS = {
  maxCount: ["Max count", (count) => BigInt(count).toLocaleString()],
  maxAge: ["Max age", duration],
  truncateBefore: ["Truncate before", (number) => `#${number}`],
  cacheControl: ["Cache control", duration],
};
const RIGHTS = {
  read: "Read", write: "Write", delete: "Delete", read_metadata: "Read metadata", write_metadata: "Write metadata",
};
const SOURCES = { stream: "this stream", defaults: "the default rights", server: "the server" };
const SECONDS = { day: 86400, hour: 3600, minute: 60, second: 1 };

export function showMetadata(main, query, signal) {
  const name = query.get("name") ?? "";
  const place = make("div", { class: "stream-metadata" });
  const events = name === "$all" ? address("log") : address("stream", { name });
  main.append(make("h1", {}, "Metadata of ", make("a", { href: events }, name)), place);
  keepShown(place, "metadata", { name }, { signal }, describe, (error) => note(`The metadata cannot be shown: ${error}`));
}

function describe({ stored, isStoredHex, problem, defaultsProblem, deleted, limits, rights }) {
  const warn = (text) => make("p", {}, make("em", {}, text));
  return [
    deleted ? warn("This stream is soft-deleted.") : null,
    problem ? warn(`This metadata is invalid (${problem}). Servers ignore invalid metadata, with its limits and rights.`) : null,
    ...(limits ? [make("h2", {}, "Limits"), describeLimits(limits)] : []),
    make("h2", {}, "Rights"),
    table(["Right", "Who has it", "Set by"], rights.map(({ right, roles, source }) => [RIGHTS[right], who(roles), SOURCES[source]])),
    rights.some(({ roles }) => roles === null) ? note("You may not read the default rights, which are in the stream $settings.") : null,
    defaultsProblem ? warn(`The default rights in $settings are invalid (${defaultsProblem}). Servers ignore invalid ones.`) : null,
    note("Members of $admins have every right."),
    make("h2", {}, isStoredHex ? "As stored (hexadecimal)" : "As stored"),
    stored === null ? note("No metadata has been written.") : showText(stored),
  ];
}

function describeLimits(limits) {
  const shown = Object.entries(limits).map(([key, value]) => [LIMITS[key][0], LIMITS[key][1](value)]);
  return shown.length > 0 ? facts(Object.fromEntries(shown)) : note("There are no limits.");
}

/** Each role is an element of its own, so that no name can pass for two roles, or for a word of this page. */
function who(roles) {
  if (roles === null) return "unknown";
  const names = (roles.length > 0 ? roles : ["$admins"]).flatMap((role) => [" ", make("code", {}, role)]).slice(1);
  return make("span", {}, ...names, roles.includes("$all") ? " (everybody)" : null);
}

function duration(seconds) {
  const [unit, length] = Object.entries(SECONDS).find(([, length]) => seconds % length === 0);
  return `${(seconds / length).toLocaleString()} ${unit}${seconds / length === 1 ? "" : "s"}`;
}
