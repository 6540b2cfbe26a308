// Compares the hand-written codec of `ExecuteStream` with the generated one, on seeded random messages.

import assert from "node:assert/strict";
import { test } from "node:test";
import { create, fromBinary, toBinary, toJson } from "@bufbuild/protobuf";
import { generated } from "./support/fake.js";

const internal = (name) => import(new URL(`${name}.js`, import.meta.resolve("understudy-client")));
const { StreamRequestSchema, StreamResponseSchema } = await generated("understudy/v1/objects");
const [{ encodeBatch, sizeBound }, { decodeBatch }, { decodeObject }, { keysOf }] = await Promise.all(["stream-encode", "stream-decode", "object", "content"].map(internal));

let state = 1;
const below = (limit) => (state = (state * 48_271) % 2_147_483_647) % limit;
const pick = (...choices) => choices[below(choices.length)];
const flag = () => pick(true, false);
const some = (max, make) => Array.from({ length: below(max + 1) }, make);
const bytes = (max = 300) => Buffer.from(some(pick(0, 3, max), () => below(256)));
const text = () => some(pick(0, 5, 80), () => pick("a", "b", "c", "d", "é", "€", "😀")).join("");
/** Prefers the numbers around a power of two, at which encodings change their length. */
const unsigned = (bits = 64) => BigInt.asUintN(bits, (1n << BigInt(below(bits + 1))) + BigInt(pick(-1, 0, 1, below(2 ** 30))));
const signed = () => BigInt.asIntN(64, unsigned() * pick(1n, -1n));
const pair = () => ({ epoch: unsigned(), version: unsigned() });
const oneOf = (makers) => {
  const kind = pick(...Object.keys(makers));
  return { case: kind, value: makers[kind]() };
};
const value = () => ({ kind: oneOf({ data: bytes, counter: signed }) });

function write() {
  let size = 0;
  const counted = (max) => [bytes(max)].find((each) => (size += each.length) >= 0);
  const [key, named] = [() => ({ key: counted() }), () => ({ key: counted(), name: counted() })];
  const operation = () => oneOf({
    put: () => ({ ...key(), value: counted(20_000) }),
    delete: key,
    setComponent: () => ({ ...named(), value: counted() }),
    removeComponent: named,
    add: () => ({ ...named(), delta: signed(), noResult: flag() }),
    append: () => ({ ...named(), data: counted() }),
    get: key,
    expire: () => ({ ...key(), afterMs: unsigned(), onlyIfUnset: flag() }),
  });
  const bound = () => ({ name: counted(), bound: signed() });
  const component = () => ({ name: counted(), value: { kind: oneOf({ data: counted, counter: signed }) } });
  const ops = some(4, () => ({ kind: operation() }));
  const preconditions = some(4, () => ({ ...key(), kind: oneOf({ pair, component, absent: flag, atLeast: bound, atMost: bound }) }));
  const session = { clientId: Buffer.alloc(16, below(256)), answeredUpto: Number(unsigned(53)) };
  return { content: { ops, preconditions, bytes: size }, id: flag() ? { session, sequence: Number(unsigned(53)) } : { idempotencyKey: bytes(255) } };
}

test("requests are encoded as the generated code would, within their size bound", () => {
  for (let round = 0; round < 1000; round++) {
    const cases = some(3, () => {
      const [namespace, site, written] = [text(), text(), flag() ? write() : undefined];
      const keys = written ? keysOf(written.content) : some(3, () => bytes());
      const size = sizeBound(namespace, site, keys.length, written?.content.bytes ?? Buffer.concat(keys).length, Boolean(written));
      const item = { tag: Number(unsigned(53)), request: { namespace, site, keys, write: written, bytes: size }, deadlineMs: below(600_000) };
      const common = { namespace, site, deadlineMs: item.deadlineMs };
      const { session, sequence, idempotencyKey } = written?.id ?? {};
      const id = session ? { requestId: { clientId: session.clientId, sequence: BigInt(sequence) }, answeredUpto: BigInt(session.answeredUpto) } : { idempotencyKey };
      const kind = written ? { case: "execute", value: { ...common, ...written.content, ...id } } : { case: "read", value: { ...common, keys } };
      return { item, expected: { tag: BigInt(item.tag), kind } };
    });
    const sentUs = unsigned(53);
    const framed = encodeBatch(cases.map(({ item }) => item), Number(sentUs));
    assert.deepEqual([framed[0], framed.readUInt32BE(1)], [0, framed.length - 5]);
    const expected = create(StreamRequestSchema, { items: cases.map(({ expected }) => expected), sentUs });
    assert.deepEqual(toJson(StreamRequestSchema, fromBinary(StreamRequestSchema, framed.subarray(5))), toJson(StreamRequestSchema, expected));
  }
});

function response() {
  const maybe = (make) => (flag() ? make() : undefined);
  const components = () => some(3, () => ({ name: bytes(), value: value(), pair: maybe(pair) }));
  const object = () => ({ object: maybe(() => ({ key: bytes(20_000), pair: maybe(pair), components: components(), expiresAtMs: maybe(() => unsigned(47)), ttlMs: maybe(() => unsigned(47)) })) });
  const results = () => some(3, () => ({ kind: oneOf({ existed: flag, counter: signed, length: unsigned, object }) }));
  const outcome = () => ({ status: below(6), results: results(), failedIndex: below(1000), failed: below(4), declined: maybe(() => ({ more: unsigned() })), discarded: flag() });
  const executed = () => ({ outcome: outcome(), pair: maybe(pair), shard: unsigned(), duplicate: flag(), conflict: flag(), level: below(4), primaryNode: unsigned(), primaryAddress: text() });
  const read = () => ({ objects: some(3, object), token: maybe(pair), shard: unsigned(), node: unsigned(), ageMs: maybe(unsigned) });
  const failure = () => ({ code: below(17), reason: text(), message: text(), metadata: { applied: text() } });
  return create(StreamResponseSchema, { answers: some(3, () => ({ tag: unsigned(53), kind: oneOf({ executed, read, failure }) })) });
}

function expectedAnswer({ tag, kind: { case: kind, value } }) {
  const found = ({ object }) => object && decodeObject(object);
  const position = ({ epoch, version } = { epoch: 0n, version: 0n }) => ({ epoch, version });
  const answer = { tag: Number(tag), response: undefined, failure: undefined };
  if (kind === "failure") return { ...answer, failure: value };
  if (kind === "read") return { ...answer, response: { kind, objects: value.objects.map(found), position: position(value.token), node: value.node } };
  const { outcome: { status, failedIndex, failed, discarded }, duplicate, conflict, level } = value;
  const results = value.outcome.results.map(({ kind }) => (kind.case === "object" ? found(kind.value) : kind.value));
  return { ...answer, response: { kind: "write", status, results, failedIndex, failed, discarded, position: position(value.pair), duplicate, conflict, level, node: value.primaryNode } };
}

test("responses are decoded as the generated code would, and a truncated one is refused", () => {
  // Fields of a later version, one of each wire type.
  const unknown = Buffer.from("a00105a9010102030405060708b201026162bd0101020304", "hex");
  for (let round = 0; round < 1000; round++) {
    const message = response();
    const encoded = Buffer.concat([unknown, toBinary(StreamResponseSchema, message)]);
    assert.deepEqual(decodeBatch(encoded), message.answers.map(expectedAnswer));
    assert.throws(() => decodeBatch(encoded.subarray(0, -1)));
  }
});
