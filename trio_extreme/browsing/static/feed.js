// A list with the newest at the top: older rows on request, new ones as they are written.
import { load, make, repeat } from "./tools.js";

const ENOUGH = 50;
const MOST = 500;

/**
 * Fill `list` with what a view finds. `read` turns an answer into items with a `key`, the place `at` and an `element`;
 * of two items with one key the newer stays.
 */
export async function follow(main, list, view, query, signal, read) {
  const rows = new Map();
  const progress = make("progress", { max: 1, "aria-label": "searched" });
  const more = make("button", { onclick: showOlder, hidden: true }, "Older");
  const empty = make("p", { class: "empty", hidden: true }, "Nothing here yet.");
  let first = "";
  let next = query.before ?? "";
  let hasBegun = false;
  main.append(progress, list, more, empty);

  function add(items, atTop) {
    const fresh = items.filter(({ key }) => atTop || !rows.has(key));
    for (const item of fresh) {
      rows.get(item.key)?.element.remove();
      rows.delete(item.key);
    }
    const elements = fresh.map((item) => item.element);
    if (atTop) list.prepend(...elements);
    else list.append(...elements);
    for (const item of fresh) {
      rows.set(item.key, item);
      item.element.item = item;
    }
    while (atTop && list.children.length > MOST) {
      rows.delete(list.lastElementChild.item.key);
      list.lastElementChild.remove();
      next = list.lastElementChild.item.at;
    }
    more.hidden = !next;
    empty.hidden = rows.size > 0 || Boolean(next);
    return fresh.length;
  }

  async function showOlder() {
    let found = 0;
    progress.hidden = false;
    do {
      const before = next;
      const answer = await load(view, { ...query, before }, signal);
      hasBegun = true;
      // New events may have replaced the rows that this answer would continue.
      if (answer === null || before !== next) break;
      first ||= answer.first ?? "";
      next = answer.next;
      progress.value = shareSearched(first, answer);
      found += add(read(answer), false);
    } while (next && found < ENOUGH);
    progress.hidden = true;
  }

  // Not awaited: a search of a long log must not hold up new events.
  showOlder();
  await repeat(1, signal, async () => {
    if (!hasBegun) return;
    const answer = await load(view, { ...query, until: first }, signal);
    if (answer === null) return;
    if (answer.next) {
      // More is new than one answer has. The rows below would not follow on it.
      rows.clear();
      list.replaceChildren();
      next = answer.next;
    }
    first = answer.first ?? first;
    add(read(answer), true);
  });
}

/** Return how much of a search is done, from 0 to 1. It began at `first`, an event number or a position. */
export function shareSearched(first, answer) {
  const all = Number(/\d+/.exec(first));
  return answer.next && all > 0 ? 1 - answer.left / all : 1;
}
