// Opens channels, and rotates through the IP addresses of a name.

import type { LookupAddress } from "node:dns";
import dns from "node:dns/promises";
import { connect, isIP, type LookupFunction } from "node:net";
import { connect as connectTls, type SecureContext } from "node:tls";
import { Channel } from "./channel.js";
import { verifying } from "./tls.js";

/** The time after which a connection attempt moves to the name's next IP address. The default is too short for a distant server. */
const ADDRESS_TIMEOUT_MS = 1000;

export class Dialer {
  /** The IP addresses of a name, in another order than the resolver's. */
  readonly #targets = new Map<string, LookupAddress[]>();
  readonly #rotations = new Map<string, number>();

  constructor(private readonly secureContext: SecureContext | undefined) {}

  open(address: string, idleMsMax: number): Channel {
    const { host, port } = splitAddress(address);
    const { secureContext } = this;
    const target = this.#targets.get(address);
    const lookup: LookupFunction | undefined = target && ((_host, _options, done) => void Promise.resolve().then(() => done(null, target)));
    const options = { host, port, lookup, autoSelectFamily: true, autoSelectFamilyAttemptTimeout: ADDRESS_TIMEOUT_MS };
    // TLS forbids an IP address as the server name.
    const socket = secureContext ? connectTls({ ...options, secureContext, ALPNProtocols: ["h2"], ...(!isIP(host) && { servername: host }), ...verifying(host) }) : connect(options);
    return new Channel(address, socket, idleMsMax);
  }

  /** Resolves the name again, and makes later channels begin at its next IP address, although the first one accepts connections. */
  async rotate(address: string): Promise<void> {
    const found = await dns.lookup(splitAddress(address).host, { all: true });
    // The resolver lists the preferred family first.
    const family = found[0]?.family ?? 4;
    const sorted = [...new Set(found.filter((each) => each.family === family).map((each) => each.address))].sort();
    if (sorted.length < 2) {
      this.reset(address);
      return;
    }
    const first = ((this.#rotations.get(address) ?? 0) + 1) % sorted.length;
    this.#rotations.set(address, first);
    this.#targets.set(address, [...sorted.slice(first), ...sorted.slice(0, first)].map((address) => ({ address, family })));
  }

  /** Makes later channels resolve the name themselves, and try the addresses of both families. */
  reset(address: string): void {
    this.#targets.delete(address);
  }
}

export function splitAddress(address: string): { host: string; port: number } {
  const colon = address.lastIndexOf(":");
  return { host: address.slice(0, colon).replace(/^\[|\]$/g, ""), port: Number(address.slice(colon + 1)) };
}
