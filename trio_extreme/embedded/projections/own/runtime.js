// The functions that a query can call, and the loop that passes events to its handlers.
//
// This file is evaluated before the query, in the same context. Its value is the function through which worker.py
// gives orders. An order leaves its results in `results` and its lines for the log in `notes`, so that they survive
// when the engine interrupts it.
(() => {
  "use strict";

  // The query may replace globals.
  const { parse, stringify } = JSON;
  const { defineProperty, entries, fromEntries, getOwnPropertyNames, getPrototypeOf } = Object;
  const { isArray } = Array;
  const { isFinite } = Number;
  const { now } = Date;
  const PLAIN = Object.prototype;

  // An order returns early after this many milliseconds or characters, so the limits apply to single events.
  const SLICE_TIME = 50;
  const SLICE_SIZE = 1 << 20;
  const LONGEST_NOTE = 2000;
  // Levels of objects and arrays in a value: the limit of servers, and that of the node.
  const SERVER_DEPTH = 64;
  const MAX_DEPTH = 128;

  // Otherwise an error deep inside a value would lose the query's own frame, which names its line.
  Error.stackTraceLimit = 3 * MAX_DEPTH;

  const plan = {
    all: false,
    streams: [],
    category: null,
    types: [],
    any: false,
    ignores_any: false,
    folds: false,
    by_stream: false,
    by_function: false,
    outputs: false,
    transforms: false,
    includes_links: false,
    result_stream: null,
  };
  const handlers = new Map();
  const transforms = [];
  let init = () => ({});
  let onCreated = null;
  let findPartition = null;
  let emitted = null;
  let results = [];
  // The items of a JSON array, each after a comma.
  let notes = "";

  function note(level, line) {
    // A slice ends long before, so this only cuts off an event that logs without end.
    if (notes.length > 2 * SLICE_SIZE) return;
    notes += `,[${stringify(level)},${stringify(line.slice(0, LONGEST_NOTE))}]`;
  }

  function unsupported(name) {
    throw new Error(`${name} is not supported by the embedded node`);
  }

  function text(where, value) {
    if (typeof value !== "string" || !value.trim()) throw new TypeError(`${where} must be a string that is not empty`);
    return value.toWellFormed();
  }

  function ofType(type, where, value) {
    if (typeof value !== type || value === null) throw new TypeError(`${where} must be of type ${type}`);
    return value;
  }

  // --- Turning values into JSON

  // Whether the server writes values with JSON.stringify, as those up to 20.10 do.
  let usesStringify = false;
  let nanIsNull = false;
  // The name of the value that is being written, and the key at each level below it.
  const path = [];
  const warned = new Set();

  function place(depth) {
    return path.slice(0, depth + 1).join(".");
  }

  function warnOnce(depth, kind, problem) {
    const key = `${path[0]} ${kind}`;
    if (!warned.has(key)) note("WARNING", `${place(depth)} ${problem}`);
    warned.add(key);
  }

  // Returns the JSON that servers make of a state, a result, or what is emitted or logged. `name` is for messages.
  function toJson(name, value) {
    path[0] = name;
    const json = write(value, 0);
    return usesStringify ? (stringify(value) ?? "null") : json;
  }

  function write(value, depth) {
    switch (typeof value) {
      case "string":
      case "boolean":
        return stringify(value);
      case "number":
        return isFinite(value) ? `${value}` : refuse(value, depth);
      case "bigint":
        return `"${value}"`;
      case "symbol":
        return refuse(value, depth);
      default:
        return value === null || value === undefined ? "null" : writeMembers(value, depth);
    }
  }

  function refuse(value, depth) {
    if (nanIsNull && typeof value === "number") return "null";
    // Older servers write null, but keep the value for the next event. Here that event would get the null.
    if (usesStringify && path[0] !== "state") return "null";
    const cause = Number.isNaN(value) ? " (arithmetic with a missing field gives that)" : "";
    throw new TypeError(`${place(depth)} is ${String(value)}, which JSON cannot hold${cause}`);
  }

  function writeMembers(value, depth) {
    if (depth >= SERVER_DEPTH) checkDepth(depth);
    let json = "";
    if (isArray(value)) {
      for (let index = 0; index < value.length; index++) {
        path[depth + 1] = index;
        json += (index ? "," : "") + write(value[index], depth + 1);
      }
      return `[${json}]`;
    }
    if (getPrototypeOf(value) !== PLAIN || typeof value.toJSON === "function") {
      if (value instanceof Envelope) value.parseAll();
      else warnOfLoss(value, depth);
      // Its own properties lead back to it.
      if (typeof value === "function") return "{}";
    }
    const keys = getOwnPropertyNames(value);
    for (let index = 0; index < keys.length; index++) {
      const key = (path[depth + 1] = keys[index]);
      const member = value[key];
      if (member !== undefined) json += (json ? "," : "") + stringify(key) + ":" + write(member, depth + 1);
    }
    return `{${json}}`;
  }

  function checkDepth(depth) {
    if (depth >= MAX_DEPTH) throw new TypeError(`${path[0]} is circular, or nested more than ${MAX_DEPTH} deep`);
    warnOnce(0, "depth", `is nested more than ${SERVER_DEPTH} deep, which faults servers from 22.10; flatten it`);
  }

  // For the kinds of objects whose content is not in their own properties.
  const REMEDIES = new Map([
    ["Date", "use its toISOString() or getTime()"],
    ["Map", "use a plain object, or Object.fromEntries(map)"],
    ["Set", "use an array, or [...set]"],
  ]);

  function warnOfLoss(value, depth) {
    const kind = PLAIN.toString.call(value).slice("[object ".length, -1);
    if (kind !== "Object") {
      const remedy = REMEDIES.get(kind) ?? "use plain objects, arrays, strings and numbers";
      warnOnce(depth, kind, `is of type ${kind}, whose content servers from 22.10 leave out of JSON; ${remedy}`);
    } else if (typeof value.toJSON === "function") {
      warnOnce(depth, kind, "has a method toJSON, which servers from 22.10 do not call; call it yourself");
    }
  }

  // --- Defining a projection

  const METHODS = {
    when(given) {
      for (const [name, handler] of entries(ofType("object", "the argument of when", given))) {
        if (["$deleted", "$initShared"].includes(name)) unsupported(name);
        if (typeof handler !== "function") continue;
        if (name === "$init") init = handler;
        else if (name === "$created") onCreated = handler;
        else handlers.set(name, handler);
      }
      plan.folds = true;
      // On servers, the last handler decides whether events of all types are read.
      plan.any = [...handlers.keys()].at(-1) === "$any";
      plan.ignores_any = handlers.has("$any") && !plan.any;
      plan.types = [...handlers.keys()].filter((name) => name !== "$any");
      return chain("when", "transformBy", "filterBy", "outputState");
    },
    foreachStream() {
      plan.by_stream = true;
      return chain("foreachStream", "when");
    },
    partitionBy(find) {
      findPartition = ofType("function", "the argument of partitionBy", find);
      plan.by_function = true;
      return chain("partitionBy", "when");
    },
    outputState() {
      plan.outputs = true;
      return chain("outputState", "transformBy", "filterBy");
    },
    transformBy(transform) {
      return addTransform("transformBy", ofType("function", "the argument of transformBy", transform));
    },
    filterBy(passes) {
      ofType("function", "the argument of filterBy", passes);
      return addTransform("filterBy", (state) => (passes(state) === true ? state : null));
    },
  };

  function addTransform(name, transform) {
    transforms.push(transform);
    plan.outputs = plan.transforms = true;
    return chain(name, "transformBy", "filterBy", "outputState");
  }

  // Returns an object with the methods that may follow. The engine's own error would not name a missing one.
  function chain(after, ...names) {
    return new Proxy(fromEntries(names.map((name) => [name, METHODS[name]])), {
      get(methods, name) {
        if (name in methods || typeof name === "symbol") return methods[name];
        if (name in METHODS) throw new TypeError(`${name} cannot follow ${after}`);
        return unsupported(name);
      },
    });
  }

  const OPTIONS = {
    $includelinks: (value) => (plan.includes_links = ofType("boolean", "$includeLinks", value)),
    resultstreamname: (value) => (plan.result_stream = text("resultStreamName", value)),
    // The events of several streams always come in the order of the log.
    reorderevents: (value) => ofType("boolean", "reorderEvents", value),
    processinglag: (value) => ofType("number", "processingLag", value),
    bistate: (value) => ofType("boolean", "biState", value) && unsupported("biState"),
  };

  function addStreams(where, names) {
    plan.streams = [...new Set([...plan.streams, ...names.map((name) => text(`a name in ${where}`, name))])];
  }

  function output(where, stream, type, data, metadata) {
    if (emitted === null) throw new Error(`${where} can only be called by a handler`);
    const extra = metadata === undefined ? {} : ofType("object", `the metadata of ${where}`, metadata);
    if (extra instanceof Envelope) extra.parseAll();
    emitted.push([text(`the stream of ${where}`, stream), type, data, toJson("metadata", { ...extra })]);
  }

  Object.assign(globalThis, {
    fromAll() {
      plan.all = true;
      return chain("fromAll", "when", "partitionBy", "outputState", "foreachStream");
    },
    fromStream(name) {
      addStreams("fromStream", [name]);
      return chain("fromStream", "when", "partitionBy", "outputState");
    },
    fromStreams(...names) {
      addStreams("fromStreams", names.flat());
      return chain("fromStreams", "when", "partitionBy", "outputState");
    },
    fromCategory(...given) {
      const names = given.flat().map((name) => text("a name in fromCategory", name));
      addStreams("fromCategory", names.map((name) => `$ce-${name}`));
      if (given.length === 1 && typeof given[0] === "string") plan.category = names[0];
      return chain("fromCategory", "when", "partitionBy", "outputState", "foreachStream");
    },
    options(given) {
      for (const [name, value] of entries(ofType("object", "the argument of options", given))) {
        if (!Object.hasOwn(OPTIONS, name.toLowerCase())) throw new Error(`Unrecognized option: ${name}`);
        OPTIONS[name.toLowerCase()](value);
      }
    },
    emit(stream, type, body, metadata) {
      const data = toJson("body", ofType("object", "the body of emit", body));
      output("emit", stream, text("the type of emit", type), data, metadata);
    },
    linkTo(stream, event, metadata) {
      const { sequenceNumber, streamId } = ofType("object", "the event of linkTo", event);
      const number = ofType("number", "the sequenceNumber of linkTo's event", sequenceNumber);
      output("linkTo", stream, "$>", `${number}@${text("the streamId of linkTo's event", streamId)}`, metadata);
    },
    linkStreamTo(stream, linked, ...rest) {
      if (rest.length) throw new TypeError("linkStreamTo takes two streams and no metadata, with which servers fault");
      output("linkStreamTo", stream, "$@", text("the linked stream of linkStreamTo", linked));
    },
    log(...values) {
      note("INFO", values.map((value) => (typeof value === "object" ? toJson("log", value) : String(value))).join(" "));
    },
  });
  for (const name of ["fromCategories", "on_event", "on_any", "copyTo"]) {
    globalThis[name] = () => unsupported(name);
  }

  // --- Handling events

  function keep(event, name, value) {
    defineProperty(event, name, { value, enumerable: true });
    return value;
  }

  // An event as handlers get it. JSON is parsed on first use, so invalid metadata only fails handlers that read it.
  class Envelope {
    constructor(row, partition) {
      this.streamId = row[0];
      this.sequenceNumber = row[1];
      this.eventType = row[2];
      this.eventId = row[3];
      this.isJson = row[4];
      this.bodyRaw = row[5];
      this.metadataRaw = row[6];
      this.linkMetadataRaw = row[7];
      if (row[8] !== null) this.created = new Date(row[8]).toISOString();
      this.partition = partition;
      this.category = plan.category;
    }
    get body() {
      return this.isJson ? keep(this, "data", keep(this, "body", parse(this.bodyRaw))) : undefined;
    }
    get data() {
      return this.body;
    }
    get metadata() {
      return keep(this, "metadata", parse(this.metadataRaw));
    }
    get linkMetadata() {
      return keep(this, "linkMetadata", parse(this.linkMetadataRaw));
    }
    // Reading a member makes it an own property.
    parseAll() {
      return [this.body, this.metadata, this.linkMetadata];
    }
  }

  function create(row, partition) {
    const state = init();
    onCreated?.(state, new Envelope(row, partition));
    return state;
  }

  function handle(state, event) {
    // Even servers that pass invalid JSON on skip the handler for JSON without data.
    if (event.isJson && !event.bodyRaw?.trim()) return state;
    const handler = handlers.get(event.eventType) ?? handlers.get("$any");
    const next = handler ? handler(state, event) : event.bodyRaw;
    return next === undefined ? state : next;
  }

  function transform(state) {
    return transforms.reduce((value, next) => (value === null || value === undefined ? null : next(value)), state);
  }

  // Calls `work`, which returns the size of its result, for one row after another until the slice is full.
  function forSlice(rows, work) {
    const end = now() + SLICE_TIME;
    let size = 0;
    for (let index = 0; index < rows.length && size < SLICE_SIZE && (index === 0 || now() < end); index++) {
      const logged = notes.length;
      size += work(rows[index], index) + notes.length - logged;
    }
  }

  const ORDERS = {
    describe() {
      results.push(plan);
    },

    // One result for each row: its partition, or null if the event is to be skipped.
    partition({ rows }) {
      forSlice(rows, (row) => {
        const found = findPartition(new Envelope(row, ""));
        const name = ["string", "number"].includes(typeof found) ? String(found).toWellFormed() : null;
        results.push(name);
        return name?.length ?? 0;
      });
    },

    // One result for each row: the JSON of [state, result], the JSON of the result if it is to be written, and the
    // emitted events. The state passes through JSON after every event, so slices and restarts cannot change it.
    handle({ rows, partitions, states, uses_stringify, nan_is_null }) {
      usesStringify = uses_stringify;
      nanIsNull = nan_is_null;
      const known = new Map();
      for (const [partition, pair] of states) known.set(partition, parse(pair).map((value) => stringify(value)));
      forSlice(rows, (row, index) => {
        const partition = partitions[index];
        if (partition === null) {
          results.push(null);
          return 0;
        }
        const [before, resultBefore = "null"] = known.get(partition) ?? [];
        const events = (emitted = []);
        const previous = before === undefined ? create(row, partition) : parse(before);
        const next = handle(previous, new Envelope(row, partition));
        emitted = null;
        const state = toJson("state", next);
        const result = plan.transforms ? toJson("result", transform(next)) : state;
        known.set(partition, [state, result]);
        results.push([`[${state},${result}]`, plan.outputs && result !== resultBefore ? result : null, events]);
        return events.reduce((size, event) => size + event[2].length + event[3].length, state.length + result.length);
      });
    },
  };

  return (order, argument) => {
    if (order === "report") {
      const report = `${stringify(results.splice(0))}\n[${notes.slice(1)}]`;
      notes = "";
      return report;
    }
    results = [];
    ORDERS[order](parse(argument));
    return null;
  };
})();
