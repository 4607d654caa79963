// Calls every method of the official Node.js client, projections aside, with default arguments first.
"use strict";

const assert = require("node:assert/strict");
const { readFileSync } = require("node:fs");
const { once } = require("node:events");
const { after, test: anyTest } = require("node:test");
const { setTimeout: sleep } = require("node:timers/promises");
const db = require("@kurrent/kurrentdb-client");

const client = db.KurrentDBClient.connectionString(process.env.KURRENTDB_URL);
const test = (name, body) => anyTest(name, { timeout: 60_000 }, body);
const isNew = process.env.KURRENTDB_VERSION === "26.1";
const ofStreams = (...prefixes) => ({ filter: db.streamNameFilter({ prefixes }) });

after(() => client.dispose());

const event = (type, metadata) => db.jsonEvent({ type, data: { type }, metadata });
const append = (stream, types, options) => client.appendToStream(stream, [...types].map((one) => event(one)), options);

/** Return the next items of a read or a subscription, or all of them. */
async function take(source, count = Infinity) {
  const iterator = source[Symbol.asyncIterator]?.() ?? source;
  const items = [];
  for (let step; items.length < count && !(step = await iterator.next()).done; ) items.push(step.value);
  return items;
}

const typesOf = (items) => items.map((item) => item.event.type).join("");
const types = async (source, count) => typesOf(await take(source, count));

/** Repeat a query until its result is the expected one. Acks have no answer to wait for. */
async function eventually(query, expected) {
  for (let tries = 0; tries < 300 && (await query()) !== expected; tries++) await sleep(100);
  assert.equal(await query(), expected);
}

test("appends with each expected state", async () => {
  assert.equal((await append("append", "a")).nextExpectedRevision, 0n);
  for (const streamState of [db.NO_STREAM, 5n]) {
    await assert.rejects(append("append", "x", { streamState }), { type: "wrong-expected-version", actualState: 0n });
  }
  await assert.rejects(append("missing", "x", { streamState: db.STREAM_EXISTS }), db.WrongExpectedVersionError);
  await append("append", "b", { streamState: 0n });
  await append("append", "c", { streamState: db.STREAM_EXISTS });
  assert.equal(await types(client.readStream("append")), "abc");
});

test("an event comes back unchanged and is written once", async () => {
  const json = event("Größe", { by: 1 });
  const binary = db.binaryEvent({ type: "b", data: Uint8Array.of(255, 0) });
  for (const _ of [1, 2]) await client.appendToStream("straße", [json, binary], { streamState: db.NO_STREAM });
  const [first, second, ...more] = (await take(client.readStream("straße"))).map((item) => item.event);
  assert.deepEqual([first.id, first.type, first.data, first.metadata], [json.id, json.type, json.data, { by: 1 }]);
  assert.deepEqual([second.isJson, [...second.data], more], [false, [255, 0], []]);
});

test("an error about a name that is not ASCII leaves the process alive", async () => {
  await assert.rejects(client.deleteStream("Perić", { expectedRevision: 3n }));
  assert.equal((await append("Perić", "a")).success, true);
});

test("reads of a stream", async () => {
  await append("read", "abcd");
  assert.equal(await types(client.readStream("read", { fromRevision: 1n, maxCount: 2 })), "bc");
  assert.equal(await types(client.readStream("read", { fromRevision: db.END, direction: db.BACKWARDS })), "dcba");
  await assert.rejects(take(client.readStream("missing")), db.StreamNotFoundError);
});

test("reads of $all", async () => {
  const { position } = await append("all-1", "ab");
  await append("all-2", "c");
  assert.match(await types(client.readAll()), /abc$/);
  assert.equal(await types(client.readAll({ fromPosition: position })), "bc");
  assert.equal(await types(client.readAll({ fromPosition: db.END, direction: db.BACKWARDS, maxCount: 2 })), "cb");
  assert.equal(await types(client.readAll(ofStreams("all-2"))), "c");
  assert.equal(await types(client.readAll(ofStreams("$idx-ce-all"))), isNew ? "abc" : "");
});

test("metadata", async () => {
  await append("meta", "abc");
  assert.deepEqual(await client.getStreamMetadata("meta"), { streamName: "meta" });
  await client.setStreamMetadata("meta", { maxCount: 2, owner: "me" });
  assert.deepEqual((await client.getStreamMetadata("meta")).metadata, { maxCount: 2, owner: "me" });
  assert.equal(await types(client.readStream("meta")), "bc");
});

test("deletes", async () => {
  await append("gone", "a");
  await assert.rejects(client.deleteStream("gone", { expectedRevision: 5n }), db.WrongExpectedVersionError);
  assert.ok((await client.deleteStream("gone")).position.commit > 0n);
  await assert.rejects(take(client.readStream("gone")), db.StreamNotFoundError);
  await append("gone", "b");
  assert.equal(await types(client.readStream("gone")), "b");
  await client.tombstoneStream("gone");
  await assert.rejects(append("gone", "c"), db.StreamDeletedError);
  await assert.rejects(take(client.readStream("gone")), db.StreamDeletedError);
});

test("catch-up subscriptions", async () => {
  const { position } = await append("follow", "ab");
  const subscriptions = [
    client.subscribeToStream("follow"),
    client.subscribeToStream("follow", { fromRevision: 0n }),
    client.subscribeToAll({ fromPosition: position }),
    client.subscribeToAll(),
  ];
  await append("other", "c");
  await append("follow", "d");
  const log = await take(client.readAll());
  for (const [index, expected] of ["abd", "bd", "cd"].entries()) {
    assert.equal(await types(subscriptions[index], expected.length), expected);
  }
  assert.equal(await types(subscriptions[3], log.length), typesOf(log));
  for (const subscription of subscriptions) await subscription.unsubscribe();
});

test("a filtered subscription gets checkpoints", async () => {
  const reached = [];
  const checkpointReached = (_, position) => void reached.push(position);
  const filter = db.eventTypeFilter({ prefixes: ["y"], maxSearchWindow: 5, checkpointInterval: 2, checkpointReached });
  const subscription = client.subscribeToAll({ fromPosition: db.END, filter });
  await once(subscription, "confirmation");
  await append("filtered", "x".repeat(30) + "y");
  assert.equal(await types(subscription, 1), "y");
  assert.equal(reached.length, 3);
  await subscription.unsubscribe();
});

test("appends to several streams", async () => {
  const session = (expectedState) =>
    client.multiStreamAppend([
      { streamName: "several-1", events: [event("a", { by: "me" }), event("b")], expectedState: db.ANY },
      { streamName: "several-2", events: [event("c")], expectedState },
    ]);
  const records = (checks) => client.appendRecords([{ streamName: "several-2", record: event("d") }], checks);
  if (!isNew) {
    await assert.rejects(session(db.ANY), db.UnsupportedError);
    await assert.rejects(records(), db.UnsupportedError);
    return;
  }
  assert.deepEqual((await session(db.NO_STREAM)).responses, [
    { streamName: "several-1", revision: 1n },
    { streamName: "several-2", revision: 0n },
  ]);
  await assert.rejects(session(7n), { type: "wrong-expected-version", streamName: "several-2" });
  assert.deepEqual((await records()).responses, [{ streamName: "several-2", revision: 1n }]);
  const check = { type: db.STREAM_STATE, streamName: "several-1", expectedState: 0n };
  await assert.rejects(records([check]), (error) => error.violations[0].streamName === "several-1");
  const written = await take(client.readAll(ofStreams("several-")));
  assert.deepEqual([typesOf(written), written[0].event.metadata.by], ["abcd", "me"]);
});

/** Ack the first of two new events, park the second, and get it again after a replay. */
async function consume(subscription, stream, getInfo, replay) {
  await once(subscription, "confirmation");
  await append(stream, "bc");
  const items = subscription[Symbol.asyncIterator]();
  const [first, second] = await take(items, 2);
  assert.equal(typesOf([first, second]), "bc");
  await subscription.ack(first);
  await subscription.nack(db.RETRY, "once more", second);
  const [again] = await take(items, 1);
  assert.deepEqual([again.event.type, again.retryCount], ["c", 1]);
  await subscription.nack(db.PARK, "on purpose", again);
  await eventually(async () => (await getInfo()).stats.parkedMessageCount, 1n);
  await replay();
  assert.equal(await types(items, 1), "c");
  await subscription.unsubscribe();
}

test("a persistent subscription to a stream", async () => {
  const defaults = db.persistentSubscriptionToStreamSettingsFromDefaults;
  const getInfo = () => client.getPersistentSubscriptionToStreamInfo("jobs", "group");
  await append("jobs", "a");
  await client.createPersistentSubscriptionToStream("jobs", "group", defaults());
  await assert.rejects(
    client.createPersistentSubscriptionToStream("jobs", "group", defaults()),
    db.PersistentSubscriptionExistsError,
  );
  assert.deepEqual((await getInfo()).settings, defaults());
  await consume(client.subscribeToPersistentSubscriptionToStream("jobs", "group"), "jobs", getInfo, () =>
    client.replayParkedMessagesToStream("jobs", "group"),
  );
  await client.updatePersistentSubscriptionToStream("jobs", "group", defaults({ maxRetryCount: 3 }));
  await client.restartPersistentSubscriptionSubsystem();
  const lists = [await client.listPersistentSubscriptionsToStream("jobs"), await client.listAllPersistentSubscriptions()];
  for (const list of lists) assert.deepEqual(list.map((group) => group.settings), [defaults({ maxRetryCount: 3 })]);
  await client.deletePersistentSubscriptionToStream("jobs", "group");
  await assert.rejects(getInfo(), db.PersistentSubscriptionDoesNotExistError);
});

test("a persistent subscription to $all", async () => {
  const defaults = db.persistentSubscriptionToAllSettingsFromDefaults;
  const getInfo = () => client.getPersistentSubscriptionToAllInfo("group");
  await client.createPersistentSubscriptionToAll("plain", defaults());
  assert.deepEqual((await client.getPersistentSubscriptionToAllInfo("plain")).settings, defaults());
  await client.deletePersistentSubscriptionToAll("plain");
  await client.createPersistentSubscriptionToAll("group", defaults(), ofStreams("tasks"));
  await consume(client.subscribeToPersistentSubscriptionToAll("group"), "tasks", getInfo, () =>
    client.replayParkedMessagesToAll("group"),
  );
  await client.updatePersistentSubscriptionToAll("group", defaults({ maxRetryCount: 3 }));
  const list = await client.listPersistentSubscriptionsToAll();
  assert.deepEqual(list.map((group) => group.settings), [defaults({ maxRetryCount: 3 })]);
  await client.deletePersistentSubscriptionToAll("group");
  await assert.rejects(getInfo(), db.PersistentSubscriptionDoesNotExistError);
});

test("every method is called above", () => {
  const source = readFileSync(__filename, "utf8");
  const methods = Object.keys(db.KurrentDBClient.prototype).filter((name) => !/Projection|^restartSubsystem/.test(name));
  assert.ok(methods.length > 20);
  assert.deepEqual(methods.filter((name) => !source.includes(`client.${name}(`)), []);
});
