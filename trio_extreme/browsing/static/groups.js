// The groups of all streams, and how far each is.
import { address, load, make, repeat } from "./tools.js";

const COLUMNS = ["Group", "Stream", "Status", "Behind", "In flight", "Parked", "Consumers"];
const SIGNS = { "exactly": "", "at most": "≤ ", "at least": "≥ " };

export async function showGroups(main, query, signal) {
  const body = make("tbody");
  const empty = make("p", { class: "empty", hidden: true }, "There are no groups.");
  const more = make("p", { class: "empty", hidden: true });
  const heads = COLUMNS.map((name) => make("th", { scope: "col" }, name));
  main.append(make("h1", {}, "Groups"), more, make("div", { class: "wide" }, make("table", { class: "groups" }, make("thead", {}, make("tr", {}, ...heads)), body)), empty);

  async function update() {
    const answer = await load("groups", {}, signal);
    if (answer === null) return;
    body.replaceChildren(...answer.groups.map(describe));
    empty.hidden = answer.groups.length > 0;
    const total = answer.groups.length + answer.more;
    more.textContent = `These are ${answer.groups.length} of ${total.toLocaleString()} groups; trio-extreme group list has all.`;
    more.hidden = answer.more === 0;
  }

  await update();
  await repeat(2, signal, update);
}

function describe({ stream, group, status, behind, bound, inFlight, parked, consumers }) {
  const parkedIn = address("stream", { name: `$persistentsubscription-${stream}::${group}-parked` });
  const source = stream === "$all" ? address("log") : address("stream", { name: stream });
  const cells = [
    group, make("a", { href: source }, stream), status, behind === null ? "–" : SIGNS[bound] + behind.toLocaleString(),
    inFlight, make("a", { href: parkedIn }, String(parked ?? "show")), consumers,
  ];
  return make("tr", {}, ...cells.map((cell) => make("td", {}, typeof cell === "number" ? cell.toLocaleString() : cell)));
}
