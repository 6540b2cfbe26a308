// The client, which owns the connections and the session that its namespaces share.

import { Admin, type CreateNamespaceOptions, type DeleteNamespaceOptions } from "./admin.js";
import { TIMEOUT_MS_MAX } from "./call.js";
import { afterTurn } from "./clock.js";
import { Gate } from "./gate.js";
import { checkOptions, inRange, invalid, toBytes } from "./input.js";
import { Namespace } from "./namespace.js";
import { Routes } from "./routes.js";
import { type SecurityOptions, Transport } from "./transport.js";
import { Writer } from "./writer.js";

export interface ClientOptions extends SecurityOptions {
  /** The time limit of a call with all its attempts. The default is 10,000. */
  timeoutMs?: number | undefined;
  /** The time after which a call tries the next endpoint. It doubles after each round with a timeout. The default is 2,000. */
  attemptTimeoutMs?: number | undefined;
  /** Sends a request straight to its shard's primary if that node is reachable. If false, the client connects only to the endpoints. The default is true. */
  directRouting?: boolean | undefined;
  /** The site in which the client runs. By default a request counts for the site of the node that receives it. */
  site?: string | undefined;
}

const NAME_BYTES_MAX = 255;

export class Client {
  readonly #writer: Writer;
  readonly #admin: Admin;

  /** `endpoints` are the public addresses of data nodes, as `host:port`. The client connects at its first call. */
  constructor(endpoints: readonly string[], options: ClientOptions = {}) {
    checkOptions(options, ["timeoutMs", "attemptTimeoutMs", "tls", "token", "clusterId", "directRouting", "site"]);
    const { directRouting = true, site = "", tls, token } = options;
    if (typeof directRouting !== "boolean") throw invalid("directRouting", "must be a boolean");
    if (typeof site !== "string" || /\p{Cc}/u.test(site)) throw invalid("site", "must be a string without control characters");
    // Nodes refuse a TLS client without credentials, so such a client depends on a proxy that adds them.
    const isAnonymous = tls && tls.cert === undefined && token === undefined;
    this.#writer = new Writer({
      site: toBytes("site", site, 0, NAME_BYTES_MAX).toString(),
      timeoutMs: inRange("timeoutMs", options.timeoutMs ?? 10_000, 1, TIMEOUT_MS_MAX),
      attemptTimeoutMs: inRange("attemptTimeoutMs", options.attemptTimeoutMs ?? 2000, 1, TIMEOUT_MS_MAX),
      transport: Transport.create(endpoints, options),
      gate: new Gate(),
      routes: directRouting && !isAnonymous ? new Routes() : undefined,
    });
    this.#admin = new Admin(this.#writer.sender);
  }

  namespace(name: string): Namespace {
    return new Namespace(this.#writer, toBytes("namespace", name, 1, NAME_BYTES_MAX).toString());
  }

  /** Creates a namespace, and returns it once every shard has a primary. */
  async createNamespace(name: string, options: CreateNamespaceOptions = {}): Promise<Namespace> {
    return this.#admin.create(this.namespace(name), options);
  }

  /** Deletes a namespace with all its objects. Returns false if `ifExists` is set and the namespace does not exist. */
  async deleteNamespace(name: string, options: DeleteNamespaceOptions = {}): Promise<boolean> {
    return this.#admin.delete(this.namespace(name).name, options);
  }

  /**
   * Cancels all calls and streams, and closes the connections. Held locks are lost at once, and released in the background.
   * An idle client does not keep the process alive.
   */
  close(): void {
    this.#writer.sender.transport.close();
  }

  /** Closes the client at the end of an `await using` block, and waits for the release of its locks. */
  async [Symbol.asyncDispose](): Promise<void> {
    this.close();
    await new Promise<void>((resolve) => afterTurn(() => resolve()));
    await this.#writer.cleanedUp();
  }
}
