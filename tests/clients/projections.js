// Calls every projection method of the official Node.js client, with default arguments first.
"use strict";

const assert = require("node:assert/strict");
const { readFileSync } = require("node:fs");
const { after, test: anyTest } = require("node:test");
const { setTimeout: sleep } = require("node:timers/promises");
const { isDeepStrictEqual } = require("node:util");
const db = require("@kurrent/kurrentdb-client");

const client = db.KurrentDBClient.connectionString(process.env.KURRENTDB_URL);
const test = (name, body) => anyTest(name, { timeout: 60_000 }, body);

after(() => client.dispose());

const append = (stream) => client.appendToStream(stream, db.jsonEvent({ type: "placed", data: { n: 1 } }));
const counting = (source, code) => `${source}.when({$init: () => ({n: 0}), placed(s, e) { ${code}; }})`;
const statusOf = async (name) => (await client.getProjectionStatus(name)).projectionStatus;

/** Repeat a query until its result is the expected one. Projections run behind the appends. */
async function eventually(query, expected) {
  for (let tries = 0; tries < 300 && !isDeepStrictEqual(await query(), expected); tries++) await sleep(100);
  assert.deepEqual(await query(), expected);
}

async function countEvents(stream) {
  let count = 0;
  try {
    for await (const _ of client.readStream(stream)) count++;
  } catch (error) {
    if (!(error instanceof db.StreamNotFoundError)) throw error;
  }
  return count;
}

test("a projection from its creation to its deletion", async () => {
  await append("orders");
  await client.createProjection("count", counting("fromStream('orders')", "s.n += e.data.n"));
  await assert.rejects(client.createProjection("count", "fromAll()"), /Conflict/);
  await eventually(() => client.getProjectionState("count"), { n: 1 });
  await client.updateProjection("count", counting("fromStream('orders')", "s.n += 10"));
  await append("orders");
  await eventually(() => client.getProjectionResult("count"), { n: 11 });
  await client.resetProjection("count");
  await eventually(() => client.getProjectionState("count"), { n: 20 });
  await client.abortProjection("count");
  assert.equal(await statusOf("count"), "Aborted");
  await client.enableProjection("count");
  await client.restartSubsystem();
  await eventually(() => statusOf("count"), "Running");
  assert.ok((await client.listProjections()).some((one) => one.name === "count"));
  await assert.rejects(client.deleteProjection("count"), /OperationFailed/);
  await client.disableProjection("count");
  assert.equal(await statusOf("count"), "Stopped");
  await client.deleteProjection("count");
  await assert.rejects(client.getProjectionStatus("count"), /not ?found/i);
});

test("partitions and emitted streams", async () => {
  const source = "fromCategory('cart').foreachStream()";
  const query = counting(source, "s.n++; linkTo('carts', e)") + ".transformBy(s => [s.n])";
  await client.createProjection("carts", query, { emitEnabled: true, trackEmittedStreams: true });
  await client.updateProjection("carts", query, { emitEnabled: true });
  for (const stream of ["cart-1", "cart-2", "cart-1"]) await append(stream);
  await eventually(() => client.getProjectionState("carts", { partition: "cart-1" }), { n: 2 });
  assert.deepEqual(await client.getProjectionResult("carts", { partition: "cart-2" }), [1]);
  assert.equal(await countEvents("carts"), 3);
  await client.disableProjection("carts");
  const streams = { deleteEmittedStreams: true, deleteStateStream: true, deleteCheckpointStream: true };
  await client.deleteProjection("carts", streams);
  assert.equal(await countEvents("carts"), 0);
});

test("every projection method is called above", () => {
  const source = readFileSync(__filename, "utf8");
  const methods = Object.keys(db.KurrentDBClient.prototype).filter((name) => /Projection|^restartSubsystem/.test(name));
  assert.ok(methods.length > 10);
  assert.deepEqual(methods.filter((name) => !source.includes(`client.${name}(`)), []);
});
