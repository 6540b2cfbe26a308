// Lines in which the calls of one client wait for their turn at a key, so that they do not compete at the server.

export interface Place {
  readonly isFirst: boolean;
  /** Is called when the place becomes the first of its line. */
  onFirst?: () => void;
  /** A further call does nothing. */
  leave(): void;
}

export class Lines {
  readonly #lines = new Map<string, (Place & { readonly rank: string })[]>();

  /** Takes the place behind all whose rank is not higher. */
  enter(namespace: string, key: Buffer, rank = ""): Place {
    const name = `${key.toString("hex")}/${namespace}`;
    const line = this.#lines.get(name) ?? [];
    const place: Place & { rank: string } = {
      rank,
      get isFirst() {
        return line[0] === place;
      },
      leave: () => {
        const index = line.indexOf(place);
        if (index < 0) return;
        line.splice(index, 1);
        if (line.length === 0) this.#lines.delete(name);
        if (index === 0) line[0]?.onFirst?.();
      },
    };
    line.splice(line.findLastIndex((other) => other.rank <= rank) + 1, 0, place);
    this.#lines.set(name, line);
    return place;
  }
}
