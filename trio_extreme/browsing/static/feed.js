// A list with the newest at the top: older rows on request, new ones as they are written.
import { address, isOnScreen, load, make, note, repeat, say } from "./tools.js";

const ENOUGH = 50;
// A list that stays open drops its oldest rows beyond this, unless the reader has asked for older ones, has unfolded
// one, or has come back to it.
const MOST = 500;
// Such a list keeps all rows. So it stops taking new ones after this many, or the browser would run out of memory.
const MOST_ADDED = 2000;
// Back and Forward show this many lists as they were left. The keys are the states of the browser's history entries.
const MOST_LEFT = 10;
const leftLists = new Map();

/**
 * Fill `list` with what a view finds. `read` turns an answer into items with a `key`, the checkpoint `at` and an
 * `element`; of two items with one key the newer stays. The item with `firstKey` stays at the top. `nothing` is the text
 * for an empty list, and `explainDenial` returns that for a user who may not read it.
 */
export async function follow(place, list, view, query, signal, { read, firstKey, nothing, explainDenial }) {
  const rows = new Map();
  const progress = make("progress", { max: 1, "aria-label": "searched" });
  const reason = note();
  const paused = make("p", { class: "paused", hidden: true }, "New events are not shown, so that these rows can stay. ",
    make("button", { onclick: showNewest }, "Show the newest"));
  const more = make("button", { onclick: askForOlder, hidden: true }, "Older");
  const empty = note();
  reason.hidden = empty.hidden = true;
  place.append(progress, reason, list, more, empty, paused);

  // What the list has: the `newest` event that was searched, the checkpoint at which the `next` older rows begin, and
  // the `room` for new rows if it keeps its old ones. An answer for a range that was replaced meanwhile is dropped.
  let range;

  function add(items, atTop) {
    const fresh = [];
    const keys = new Set();
    for (const item of items) {
      if (keys.has(item.key) || (!atTop && rows.has(item.key))) continue;
      keys.add(item.key);
      rows.get(item.key)?.element.remove();
      rows.set(item.key, item);
      item.element.item = item;
      if (item.key === firstKey) list.prepend(item.element);
      else fresh.push(item.element);
    }
    if (!atTop) list.append(...fresh);
    else if (rows.has(firstKey)) list.firstElementChild.after(...fresh);
    else list.prepend(...fresh);
    return fresh.length;
  }

  function dropOldest() {
    rows.delete(list.lastElementChild.item.key);
    list.lastElementChild.remove();
  }

  function clear() {
    rows.clear();
    list.replaceChildren();
  }

  /** Return the rows that the reader has unfolded one by one. */
  function findUnfolded() {
    return [...list.querySelectorAll(".clicked[open]")];
  }

  function keepUnfolded({ target }) {
    const row = target.closest("summary")?.parentElement;
    if (!row || row.open) return;
    row.classList.add("clicked");
    range.room ??= MOST_ADDED;
  }

  function showEnd() {
    more.hidden = !range.next;
    say(empty, rows.size === 0 && !range.next && reason.hidden ? nothing : null);
  }

  function showReason(answer) {
    say(reason, (answer.cause === "denial" && explainDenial?.()) || (answer.error ?? answer.reason));
  }

  /** Replace all rows with the newest. The search for enough of them continues after this has returned. */
  async function start() {
    const answer = await load(view, query, signal);
    progress.hidden = true;
    if (answer === null) return;
    if (findUnfolded().length > 0) return paused.removeAttribute("hidden");
    range = { newest: newestOf(answer), next: answer.next, room: null, isLoading: false };
    paused.hidden = true;
    showReason(answer);
    const items = answer.error ? [] : read(answer);
    clear();
    add(items, false);
    showEnd();
    // Not awaited: a search of a long log must not hold up new events.
    showOlder(ENOUGH - rows.size);
  }

  async function showNewest() {
    for (const row of findUnfolded()) row.open = false;
    await start();
    scrollTo(0, 0);
  }

  function askForOlder() {
    range.room ??= MOST_ADDED;
    if (!range.isLoading) showOlder(ENOUGH);
  }

  function setLoading(isLoading) {
    range.isLoading = isLoading;
    progress.hidden = !isLoading;
    more.ariaDisabled = String(isLoading);
  }

  async function showOlder(wanted) {
    const own = range;
    let found = 0;
    setLoading(true);
    while (own.next && found < wanted) {
      const before = own.next;
      const answer = await load(view, { ...query, before }, signal);
      if (own !== range) return;
      // The rows that this answer continues may have been dropped.
      if (answer === null || answer.error || before !== own.next) break;
      own.next = answer.next;
      progress.value = shareSearched(own.newest.until, answer);
      found += add(read(answer), false);
      showEnd();
    }
    setLoading(false);
  }

  async function showNewer() {
    const own = range;
    const oldest = view === "stream" ? list.lastElementChild?.item.at ?? "" : "";
    const head = await load(view, { ...query, ...own.newest, oldest }, signal);
    const items = [];
    for (let answer = head; ; answer = await load(view, { ...query, ...own.newest, before: answer.next }, signal)) {
      if (answer === null || own !== range) return;
      if (answer.error || answer.isStale) return start();
      items.push(...read(answer));
      const added = new Set(items.map(({ key }) => key).filter((key) => !rows.has(key))).size;
      if (added > (own.room ?? MOST)) return own.room === null ? start() : paused.removeAttribute("hidden");
      if (!answer.next) break;
    }
    const size = rows.size;
    // Browsers keep rows in place by themselves only if the page is scrolled.
    const anchor = findUnfolded().find(isOnScreen);
    const top = anchor?.getBoundingClientRect().top;
    add(items, true);
    if (anchor) scrollBy(0, anchor.getBoundingClientRect().top - top);
    own.newest = newestOf(head) ?? own.newest;
    if (own.room !== null) own.room -= rows.size - size;
    while (own.room === null && rows.size > MOST) {
      dropOldest();
      own.next = list.lastElementChild.item.at;
    }
    // Rows may have been added below the `oldest` one meanwhile. They are gone only if it is.
    const isTruncated = head.oldest && head.oldest !== oldest && findUnfolded().length === 0;
    while (isTruncated && rows.size > 0 && BigInt(list.lastElementChild.item.at) < BigInt(head.oldest)) {
      dropOldest();
      own.next = null;
    }
    showReason(head);
    showEnd();
  }

  function leave() {
    if (rows.size === 0) return;
    leftLists.set(entry, { items: [...list.children].map((row) => row.item), range: { ...range }, top: scrollY });
    if (leftLists.size > MOST_LEFT) leftLists.delete(leftLists.keys().next().value);
  }

  function comeBack(left) {
    range = { ...left.range, room: left.range.room ?? MOST_ADDED };
    add(left.items, false);
    showEnd();
    showOlder(ENOUGH - rows.size);
    // The caller has yet to put `place` into the page.
    queueMicrotask(() => scrollTo(0, left.top));
  }

  if (history.state === null) history.replaceState(crypto.randomUUID(), "");
  const entry = history.state;
  const left = leftLists.get(entry);
  leftLists.delete(entry);
  signal.addEventListener("abort", leave);
  list.addEventListener("click", keepUnfolded);
  if (left) comeBack(left);
  else await start();
  await repeat(1, signal, async () => {
    if (!range?.newest) await start();
    else if (paused.hidden) await showNewer();
  });
}

/** Return the part of a query that asks for what is newer than this answer, or null if the answer saw no event. */
export function newestOf(answer) {
  return answer.first ? { until: answer.first, mark: answer.mark } : null;
}

/** For a user who may not search $all, open the stream whose name was typed. Returns the text to show meanwhile. */
export function openInstead(query) {
  if (query.get("name")) location.replace(address("stream", { name: query.get("name"), type: query.get("type") }));
  return "You may not read $all, which this list needs. To open a stream, enter its exact name.";
}

/** Return how much of a search is done, from 0 to 1. It began at `first`, an event number or a position. */
export function shareSearched(first, answer) {
  const all = Number(/\d+/.exec(first));
  return answer.next && all > 0 ? 1 - answer.left / all : 1;
}
