// What all views use. Text from the server only ever becomes a text node.

// Without a limit, the spaces would grow with the square of the depth.
const DEEPEST_INDENT = 40;
// Browsers open six connections to a host, and the other requests of the page must not wait.
const FILLERS = 3;
// A longer text is folded, and is drawn only on request.
const LONGEST_UNFOLDED = 20_000;

/** Make an element: attributes, listeners under "onclick" and the like, and children. */
export function make(tag, attributes = {}, ...children) {
  const isPicture = ["svg", "path", "circle", "rect", "title"].includes(tag);
  const element = isPicture ? document.createElementNS("http://www.w3.org/2000/svg", tag) : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("--")) element.style.setProperty(name, value);
    else if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else if (value !== undefined && value !== false) element.setAttribute(name, value === true ? "" : value);
  }
  element.append(...children.filter((child) => child !== null));
  return element;
}

/** Return the address of a view, without the parts of its query that are empty. */
export function address(view, query = {}) {
  const given = Object.entries(query).filter(([, value]) => value !== "" && value !== null && value !== undefined);
  return `#/${view}?${new URLSearchParams(given)}`;
}

export function linkToEvent({ stream, number }) {
  return make("a", { href: address("event", { name: stream, number }) }, `${stream} #${number}`);
}

/** Return a remark of the page itself. */
export function note(...children) {
  return make("p", { class: "empty" }, ...children);
}

/** Return a list of the values of an object, with its keys as labels. */
export function facts(values) {
  return make("dl", {}, ...Object.entries(values).flatMap(([label, value]) => [make("dt", {}, label), make("dd", {}, value)]));
}

/** Return a table whose cells wrap. Each row is an array of texts or elements. */
export function table(columns, rows) {
  return make("table", { class: "wrapping" },
    make("thead", {}, make("tr", {}, ...columns.map((name) => make("th", { scope: "col" }, name)))),
    make("tbody", {}, ...rows.map((cells) => make("tr", {}, ...cells.map((cell) => make("td", {}, cell))))));
}

// The header shows the first of these that applies.
const trouble = { program: null, view: null };

function report(source, text) {
  trouble[source] = text;
  const state = document.querySelector("#state");
  const shown = trouble.program ?? trouble.view ?? "";
  // A screen reader announces every change.
  if (state.textContent !== shown) state.textContent = shown;
}

/** Remove the error of a view that was left from the header. */
export function forgetError() {
  report("view", null);
}

/** Explain why the page's own program gave no answer. `response` is what came instead, if anything. */
function explainLoss(response) {
  // Only the address that serve prints has no token before /web/.
  if (!location.pathname.startsWith("/web/")) {
    return "This page has lost its program. Each run of the program has a new address, so open the one that it prints.";
  }
  if (response && !response.ok) return `This address answers with HTTP status ${response.status}. Reload the page.`;
  return "This page has lost its program. It continues when trio-extreme serve runs at this address again.";
}

/** Ask the server for a view. If it cannot answer, the result has an `error`. */
export async function ask(view, query, signal) {
  let response;
  try {
    response = await fetch(`view/${view}?${new URLSearchParams(query)}`, { signal });
    const answer = await response.json();
    report("program", null);
    return answer;
  } catch {
    const error = explainLoss(response);
    if (!signal.aborted) report("program", error);
    return { error, isLost: true };
  }
}

/**
 * Ask the server for a view. Returns null if it cannot answer, which the header reports until it can.
 * A denial or a wrong address is returned as an `error` with that `cause`, for the view to show.
 */
export async function load(view, query, signal) {
  const answer = await ask(view, query, signal);
  if (signal.aborted) return null;
  const hasFailed = "error" in answer && !answer.cause;
  report("view", hasFailed && !answer.isLost ? answer.error : null);
  return hasFailed ? null : answer;
}

/** Set the text of a note, which is hidden without one. */
export function say(element, text) {
  element.hidden = !text;
  if (element.textContent !== (text ?? "")) element.textContent = text ?? "";
}

/** Keep a view up to date in `place`. `draw` turns an answer into elements, and `explain` an error into one. */
export async function keepShown(place, view, query, { signal, seconds = 2 }, draw, explain) {
  let shown;
  async function update() {
    const answer = await ask(view, query, signal);
    const text = JSON.stringify(answer);
    // Drawing the same again would take away the reader's selection and focus.
    if (signal.aborted || text === shown) return;
    shown = text;
    place.replaceChildren(...("error" in answer ? [explain(answer.error)] : draw(answer).filter((child) => child !== null)));
  }

  await update();
  await repeat(seconds, signal, update);
}

/**
 * Call `fill` with each child of `list`, for details that cost a request per row. Rows on the screen come first, and are
 * filled again after `seconds`. The others are filled once.
 */
export function keepFilled(list, { signal, seconds }, fill) {
  const filledAt = new WeakMap();

  function findDue() {
    const rows = [...list.children];
    const age = (row) => performance.now() - (filledAt.get(row) ?? -Infinity);
    const [due] = rows.filter((row) => age(row) > seconds * 1000 && isOnScreen(row))
      .sort((one, other) => (filledAt.get(one) ?? 0) - (filledAt.get(other) ?? 0));
    const unfilled = rows.find((row) => !filledAt.has(row));
    // On a slow link, some row on the screen is always due.
    return due && !filledAt.has(due) ? due : unfilled ?? due;
  }

  async function work() {
    for (let row = findDue(); row && !signal.aborted && !document.hidden; row = findDue()) {
      filledAt.set(row, Infinity);
      await fill(row);
      filledAt.set(row, performance.now());
    }
  }

  for (let worker = 0; worker < FILLERS; worker += 1) repeat(0.2, signal, work);
}

export function isOnScreen(element) {
  const { top, bottom } = element.getBoundingClientRect();
  return bottom > 0 && top < innerHeight;
}

/** Call a function again and again, while the page is visible, until its view is left. */
export async function repeat(seconds, signal, action) {
  while (!signal.aborted) {
    await sleep(seconds);
    if (!signal.aborted && !document.hidden) await action();
  }
}

export function sleep(seconds) {
  return new Promise((resolve) => setTimeout(resolve, seconds * 1000));
}

/** Return a colour that stays the same for a type of events. */
export function colour(type) {
  let hash = 7;
  for (const character of type) hash = (hash * 31 + character.codePointAt(0)) % 100003;
  return `hsl(${Math.round(hash * 137.508) % 360} 55% 50%)`;
}

export function time(created) {
  const date = new Date(created);
  const today = date.toDateString() === new Date().toDateString();
  const text = today ? date.toLocaleTimeString() : date.toLocaleString();
  return make("time", { datetime: created, title: created }, text);
}

/** Return a count with its noun. The count can be a text, as it is if it may exceed 2**53. */
export function countEvents(count) {
  return `${BigInt(count).toLocaleString()} ${BigInt(count) === 1n ? "event" : "events"}`;
}

/** Return a text, laid out, or a button that unfolds it if it is long. `isCutJson` marks the beginning of JSON. */
export function showText(text, attributes = {}, isCutJson = false) {
  function draw() {
    // Browsers skip the layout of blocks that are off the screen (see style.css). One block would freeze the tab.
    const blocks = (isCutJson || isJson(text) ? layOut(text) : text).match(/(?:[^\n]*\n|[^\n]+){1,200}/g) ?? [];
    return make("pre", attributes, ...(blocks.length > 1 ? blocks.map((block) => make("span", {}, block)) : blocks));
  }

  if (text.length <= LONGEST_UNFOLDED) return draw();
  return make("button", { onclick: ({ target }) => target.replaceWith(draw()) }, `Unfold ${text.length.toLocaleString()} characters`);
}

function isJson(text) {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

/** Replace the escapes of visible characters in a JSON string, so that it remains JSON with the same value. */
function showLetters(string) {
  return string.replace(/\\ud[89ab]\w\w\\ud[c-f]\w\w|\\u\w{4}|\\./gi, (escape) => {
    const character = isJson(`"${escape}"`) ? JSON.parse(`"${escape}"`) : "";
    return /^[^\p{C}\p{Z}"\\]$/u.test(character) ? character : escape;
  });
}

/** Lay out JSON without parsing it, so that every digit stays as it was written. */
function layOut(text) {
  let depth = 0;
  const line = () => `\n${"  ".repeat(Math.min(depth, DEEPEST_INDENT))}`;
  return text.replace(/"[^"\\]*(?:\\.[^"\\]*)*"?|[{[]\s*[}\]]|\s+|[{}[\],:]/g, (token) => {
    if (token[0] === '"') return showLetters(token);
    if (/^\s/.test(token)) return "";
    if (token.length > 1) return token[0] + token.at(-1);
    if (token === ":") return ": ";
    if (token === ",") return `,${line()}`;
    if (token === "{" || token === "[") {
      depth += 1;
      return token + line();
    }
    depth -= 1;
    return line() + token;
  });
}

/**
 * Return a form, and the place that `fill(place, query, signal)` fills with what the form's fields choose. The fields
 * change the address, so that their choice can be sent to a colleague. The form itself stays, with its text and focus.
 */
export function filters(view, query, signal, fields, fill) {
  const inputs = Object.entries(fields).map(([name, label]) => make("input", {
    name, type: "search", placeholder: label, "aria-label": label, value: query.get(name) ?? "", autocomplete: "off",
  }));
  const system = make("input", { type: "checkbox", name: "system", value: "1", checked: query.has("system") });
  const form = make("form", { onsubmit: apply, onchange: apply }, ...inputs,
    ["streams", "log"].includes(view) ? make("label", {}, system, "$ system") : null);
  const place = make("div", { onmousedown: keepFocus });
  let applied = chosen();
  let replacing = new AbortController();

  function chosen() {
    const kept = "name" in fields ? {} : { name: query.get("name") };
    // Pasted text often has spaces around it.
    const typed = [...new FormData(form)].map(([name, value]) => [name, value.trim()]);
    return address(view, { ...kept, ...Object.fromEntries(typed) });
  }

  function apply(event) {
    event.preventDefault();
    if (signal.aborted || chosen() === applied) return;
    replacing.abort();
    replacing = new AbortController();
    applied = chosen();
    history.pushState(null, "", applied);
    place.replaceChildren();
    fill(place, new URLSearchParams(applied.split("?")[1]), AbortSignal.any([signal, replacing.signal]));
  }

  // A field that loses the focus applies its text. That would remove a row before the click on it is complete.
  function keepFocus(event) {
    if (chosen() !== applied && event.target.closest("a, summary, button")) event.preventDefault();
  }

  fill(place, query, AbortSignal.any([signal, replacing.signal]));
  return [form, place];
}
