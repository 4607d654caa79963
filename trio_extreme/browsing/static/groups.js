// The groups of all streams, and how far each is.
import { address, ask, keepFilled, load, make, note, repeat, say } from "./tools.js";

const COLUMNS = ["Group", "Stream", "Status", "Behind", "In flight", "Parked", "Consumers"];
const SIGNS = { "exactly": "", "at most": "≤ ", "at least": "≥ " };

export async function showGroups(main, query, signal) {
  const body = make("tbody");
  const remark = note();
  const heads = COLUMNS.map((name) => make("th", { scope: "col" }, name));
  const table = make("table", { class: "groups", hidden: true }, make("thead", {}, make("tr", {}, ...heads)), body);
  main.append(make("h1", {}, "Groups"), remark, make("div", { class: "wide" }, table));

  async function update() {
    const answer = await load("groups", {}, signal);
    if (answer === null) return;
    // Rows are kept, because their backlogs take a while to load.
    const known = new Map([...body.children].map((row) => [keyOf(row.group), row]));
    const rows = (answer.groups ?? []).map((group) => showSummary(known.get(keyOf(group)) ?? makeRow(group), group));
    if (rows.length !== known.size || rows.some((row, index) => row !== body.children[index])) body.replaceChildren(...rows);
    table.hidden = rows.length === 0;
    say(remark, remarkOn(answer));
  }

  keepFilled(body, { signal, seconds: 2 }, async (row) => showBacklog(row, await ask("backlog", row.group, signal)));
  await update();
  await repeat(2, signal, update);
}

function keyOf({ stream, group }) {
  return JSON.stringify([stream, group]);
}

function remarkOn({ error, groups, more }) {
  if (error) return `Groups cannot be shown: ${error}`;
  if (more > 0) return `These are ${groups.length} of ${(groups.length + more).toLocaleString()} groups; trio-extreme group list has all.`;
  return groups.length === 0 ? "There are no groups." : null;
}

function makeRow({ stream, group }) {
  const parkedIn = address("stream", { name: `$persistentsubscription-${stream}::${group}-parked` });
  const source = stream === "$all" ? address("log") : address("stream", { name: stream });
  const cells = [group, make("a", { href: source }, stream), "", "…", "", make("a", { href: parkedIn }, "…"), ""];
  return Object.assign(make("tr", {}, ...cells.map((cell) => make("td", {}, cell))), { group: { stream, group } });
}

function cellOf(row, column) {
  return row.cells[COLUMNS.indexOf(column)];
}

function showSummary(row, { status, inFlight, consumers }) {
  say(cellOf(row, "Status"), status || "–");
  say(cellOf(row, "In flight"), inFlight.toLocaleString());
  say(cellOf(row, "Consumers"), consumers.toLocaleString());
  return row;
}

function showBacklog(row, { error, behind, bound, parked }) {
  const cell = cellOf(row, "Behind");
  if (error) say(cell, "unknown");
  else say(cell, behind === null ? "–" : SIGNS[bound] + behind.toLocaleString());
  cell.title = error ?? "";
  const link = cellOf(row, "Parked").firstChild;
  say(link, parked?.toLocaleString() ?? "unknown");
  link.title = parked === null ? "You may not read the stream of parked events." : error ?? "";
}
