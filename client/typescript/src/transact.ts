// The loop of `transact`: run the function, and commit its writes if nothing that it read has changed.
//
// Each run has other content, so the caller's idempotency key becomes a chain of *slots*, which are idempotency keys of the server. A
// call moves to the next slot only if it knows that the current one has not taken effect. All libraries derive the same slots.

import { createHash, randomBytes } from "node:crypto";
import { type Call, type CallOptions, retryCall } from "./call.js";
import { keysOf } from "./content.js";
import { type ErrorDetails, NotApplied, OutcomeUnknown, UnderstudyError } from "./errors.js";
import { refusesContent } from "./failure.js";
import { invalid } from "./input.js";
import { backOffOrGiveUp, fromFunction } from "./modify.js";
import type { Reader } from "./reads.js";
import { Run, TransactionHandle } from "./transact-handle.js";
import { Transaction } from "./transaction.js";
import type { Writer } from "./writer.js";
import type { Written } from "./written.js";

/** May run several times, so it should have no effects besides its writes to the handle. */
export type TransactFunction<T> = (handle: TransactionHandle) => T | Promise<T>;

export interface Committed<T> {
  readonly duplicate: false;
  /** The function's result. */
  readonly value: T;
  /** The commit, or `undefined` if the function wrote nothing. */
  readonly written: Written | undefined;
}

/** `duplicate` is true if another call with the same idempotency key has taken effect. */
export type Transacted<T> = Committed<T> | { readonly duplicate: true; readonly value: undefined; readonly written: undefined };

type Ending<T> = { readonly result: Transacted<T> } | { readonly thrown: unknown };

/** A run that has ended. Unless it `commits`, its reads are consistent. */
interface Finished<T> {
  readonly run: Run;
  readonly ending: { readonly result: Committed<T> } | { readonly thrown: unknown };
  readonly commits: boolean;
}

const ANCHOR_PREFIX = Buffer.concat([Buffer.alloc(16), Buffer.from("understudy/")]);

class Chain {
  slot = 1;
  /** Set in a namespace without transactions across shards, where the anchor has to be a key of the function. */
  isInOneShard = false;
  readonly #hash: string;
  /** As the smallest key, the anchor sends every write of the chain to one shard. */
  readonly #anchor: Buffer;
  /** The name of an absent component, which gives each call its own content. */
  readonly #nonce = randomBytes(16).toString("hex");

  constructor(idempotencyKey: Buffer) {
    this.#hash = createHash("sha256").update(idempotencyKey).digest("hex");
    this.#anchor = Buffer.concat([ANCHOR_PREFIX, idempotencyKey]);
  }

  /** A *probe* has a condition that never holds. It only finds out whether the slot was used. */
  send(transaction: Transaction, run: Run, isProbe: boolean, call: Call): Promise<Written> {
    const first = run.firstKey ?? this.#anchor;
    if (isProbe) transaction.get(first);
    // A call from before the setting `transactions` may have used the slot in the shard of any of these keys.
    if (isProbe && !this.isInOneShard) for (const key of run.keysRead) transaction.ifAbsent(key);
    if (keysOf(transaction.content).some((key) => key.compare(this.#anchor) < 0)) {
      throw invalid("key", "must not begin with 16 zero bytes in a transaction with an idempotency key");
    }
    transaction.ifAtLeast(this.isInOneShard ? first : this.#anchor, isProbe ? 1 : 0, { name: this.#nonce });
    return transaction.send(call, `${this.#hash}/${this.slot}`, (written) => written);
  }
}

export class Transacting<T> {
  readonly #chain: Chain | undefined;
  /** Concurrent retries share it, so that the function's writes are committed once. */
  #ending: Promise<Ending<T>> | undefined;
  /** The write with an unknown outcome, at which a retry continues. */
  #open: { readonly finished: Finished<T>; readonly error: OutcomeUnknown<Written> } | undefined;

  constructor(
    private readonly writer: Writer,
    private readonly reader: Reader,
    private readonly namespace: string,
    private readonly body: TransactFunction<T>,
    idempotencyKey: Buffer | undefined,
  ) {
    this.#chain = idempotencyKey && new Chain(idempotencyKey);
  }

  async run(call: Call): Promise<Transacted<T>> {
    const ending = await (this.#ending ??= this.#loop(call).catch((error: unknown) => {
      if (!(error instanceof UnderstudyError) || !this.#mayHaveRun(error)) throw error;
      this.#ending = undefined;
      throw this.#unknown({ reason: error.reason, message: error.message.slice(error.reason.length + 2), metadata: error.metadata, cause: error.cause });
    }));
    if ("thrown" in ending) throw ending.thrown;
    return ending.result;
  }

  /** With an idempotency key, another process may have committed. The exceptions are those of a single write. */
  #mayHaveRun(error: UnderstudyError): boolean {
    if (error instanceof OutcomeUnknown) return true;
    return this.#chain !== undefined && error.metadata.operation === undefined && (!refusesContent(error.reason) || error.reason === "REQUEST_ID_REUSED");
  }

  #unknown(details: ErrorDetails): OutcomeUnknown<Transacted<T>> {
    const retry = async (options: CallOptions = {}) => this.run(retryCall(this.writer.sender, options, (details) => this.#unknown(details)));
    return new OutcomeUnknown(details, retry, () => this.#open?.error.forget());
  }

  async #loop(call: Call): Promise<Ending<T>> {
    for (let round = 0; ; round++) {
      const finished = this.#open?.finished ?? (await this.#runFunction(call));
      const ending = finished && (finished.commits || this.#chain ? await this.#write(finished, call) : finished.ending);
      if (ending) return ending;
      await backOffOrGiveUp(call, round);
    }
  }

  /** Returns `undefined` if the function's result or exception came from inconsistent reads. */
  async #runFunction(call: Call): Promise<Finished<T> | undefined> {
    call.checkCancelled();
    const run = new Run(this.reader, new Transaction(this.writer, this.namespace), call);
    let ending: Finished<T>["ending"];
    try {
      ending = { result: { duplicate: false, value: await this.body(new TransactionHandle(run)), written: undefined } };
      run.toTransaction().checkSize();
    } catch (error) {
      ending = { thrown: fromFunction(error) };
    }
    try {
      await run.end();
    } catch (error) {
      if (!(error instanceof NotApplied && isRefusalOfKeys(error))) throw error;
      ending = { thrown: error };
    }
    const commits = "result" in ending && run.hasWritten;
    return commits || (await run.isConsistent()) ? { run, ending, commits } : undefined;
  }

  /** Commits the run, or else probes the chain. Returns `undefined` if the function has to run again. */
  async #write(finished: Finished<T>, call: Call): Promise<Ending<T> | undefined> {
    const { ending, commits } = finished;
    const chain = this.#chain;
    for (;;) {
      try {
        const written = await this.#send(finished, call);
        if (!commits || "thrown" in ending) return ending;
        if (written.applied) return { result: { ...ending.result, written } };
        if (chain) chain.slot++;
        return undefined;
      } catch (error) {
        if (chain && error instanceof UnderstudyError && error.reason === "CROSS_SHARD" && !chain.isInOneShard) {
          // After a growth or a restore, this outcome is unknown. But every shard has the old slots.
          chain.isInOneShard = true;
          continue;
        }
        if (error instanceof OutcomeUnknown) this.#open = { finished, error: error as OutcomeUnknown<Written> };
        if (!(error instanceof NotApplied)) throw error;
        if (error.reason === "DISCARDED") {
          if (chain) chain.slot++;
          if (commits) return undefined;
        } else if (chain && error.firstApplied !== undefined) {
          if (error.firstApplied) return { result: { duplicate: true, value: undefined, written: undefined } };
          chain.slot++;
        } else if (commits && isRefusalOfKeys(error) && !(await finished.run.isConsistent())) {
          return undefined;
        } else {
          throw error;
        }
      }
    }
  }

  #send({ run, commits }: Finished<T>, call: Call): Promise<Written> {
    const open = this.#open;
    this.#open = undefined;
    if (open) return open.error.retry({ signal: call.signal, timeoutMs: Math.max(Math.floor(call.remainingMs()), 1) });
    const transaction = commits ? run.toTransaction() : new Transaction(this.writer, this.namespace);
    return this.#chain?.send(transaction, run, !commits, call) ?? transaction.send(call, undefined, (written) => written);
  }
}

/** True if the server has refused a request for its keys or its size, and so has not checked whether the reads behind it are current. */
function isRefusalOfKeys({ reason, metadata }: NotApplied): boolean {
  return metadata.operation === undefined && ["CROSS_SHARD", "FIELD_INVALID", "TOO_LARGE", "PERMISSION_DENIED"].includes(reason);
}
