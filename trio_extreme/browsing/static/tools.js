// What all views use. Text from the server only ever becomes a text node.

// Without a limit, the spaces would grow with the square of the depth.
const DEEPEST_INDENT = 40;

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

/** Ask the server for a view. If it cannot answer, the result has only an `error`. */
export async function ask(view, query, signal) {
  try {
    return await (await fetch(`view/${view}?${new URLSearchParams(query)}`, { signal })).json();
  } catch {
    return { error: "This page has lost its program. It continues when the program runs again." };
  }
}

/** Ask the server for a view. Returns null if it cannot answer, which the header reports until it can. */
export async function load(view, query, signal) {
  const answer = await ask(view, query, signal);
  if (signal.aborted) return null;
  document.querySelector("#state").textContent = answer.error ?? "";
  return "error" in answer ? null : answer;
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

/** Call a function again and again, while the page is visible, until its view is left. */
export async function repeat(seconds, signal, action) {
  while (!signal.aborted) {
    await new Promise((resolve) => setTimeout(resolve, seconds * 1000));
    if (!signal.aborted && !document.hidden) await action();
  }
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

/** Lay out JSON without parsing it, so that every digit stays as it was written. Other text stays as it is. */
export function layOut(text) {
  try {
    JSON.parse(text);
  } catch {
    return text;
  }
  let depth = 0;
  const line = () => `\n${"  ".repeat(Math.min(depth, DEEPEST_INDENT))}`;
  return text.replace(/"[^"\\]*(?:\\.[^"\\]*)*"|[{[]\s*[}\]]|\s+|[{}[\],:]/g, (token) => {
    if (token[0] === '"') return token;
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

/** A form whose fields change the address, so that what they choose can be sent to a colleague. */
export function filters(view, query, fields) {
  const inputs = Object.entries(fields).map(([name, label]) => make("input", {
    name, type: "search", placeholder: label, "aria-label": label, value: query.get(name) ?? "", autocomplete: "off",
  }));
  const system = make("input", { type: "checkbox", name: "system", value: "1", checked: query.has("system") });
  const apply = (event) => {
    event.preventDefault();
    const kept = query.get("name") && !("name" in fields) ? { name: query.get("name") } : {};
    location.hash = address(view, { ...kept, ...Object.fromEntries(new FormData(form)) });
  };
  const form = make("form", { onsubmit: apply, onchange: apply }, ...inputs,
    ["streams", "log"].includes(view) ? make("label", {}, system, "$ system") : null);
  return form;
}
