/** What the world knows of the client's readers: each group's own, which outlasts the processes, and the handles. */

class Reader {
  /** True while it must get each new message. */
  isOwed = false;
  /** True once its rights have changed, if it is then owed nothing more. */
  isExcused = false;
  /** Counts its joins and leaves, and says whether the last one was a join. */
  callCount = 0;
  isJoinCalled = false;
  /** The `callCount` of its last leave. */
  lastLeave;
  hasEnded = false;
  highestId = 0;
  gapCount = 0;
  #world;

  /** `fields` are those of the event `open`. */
  constructor(world, name, group, fields) {
    this.#world = world;
    this.name = name;
    this.group = group;
    world.record({ event: "open", reader: name, group, ...fields });
  }

  onJoin() {
    this.#record("join", "joins");
  }

  onAnswer() {
    this.#record("answer", "has the answer to its join");
  }

  onReady() {
    if (this.isExcused) return;
    this.isOwed = true;
    this.#record("ready", "is ready");
  }

  onMessage(ids) {
    for (const id of ids) {
      if (id > this.highestId) this.highestId = id;
      this.#world.record({ event: "message", reader: this.name, id });
    }
    this.#world.note(`  ${this.name} gets ${ids}`);
  }

  onGap() {
    this.gapCount++;
    this.#record("gap", `has a gap, in event ${this.#world.events.length + 1}`);
  }

  onEnd() {
    this.isOwed = false;
    this.#record("end", "is owed nothing more");
  }

  onLeft() {
    this.#record("left", "has the answer to its leave");
  }

  #record(event, text) {
    this.#world.record({ event, reader: this.name });
    this.#world.note(`  ${this.name} ${text}`);
  }
}

export class Readers {
  #world;
  #own = new Map();
  #handles = new Map();

  constructor(world) {
    this.#world = world;
    const isStrict = world.has("strictGaps");
    for (const group of world.groups) {
      const name = `the reader of ${group}`;
      this.#own.set(group, new Reader(world, name, group, { isStrict }));
    }
  }

  of(group) {
    return this.#own.get(group);
  }

  /** Returns the reader that an adapter's event is about. */
  find({ reader, group }) {
    const found = reader ? this.#handles.get(reader) : this.#own.get(group);
    if (!found) throw new Error(`there is no reader for ${reader ?? group}`);
    return found;
  }

  newHandle(group, rewind) {
    const name = `handle ${this.#handles.size + 1}`;
    const fields = { isHandle: true, isStrict: true, rewind: rewind > 0 };
    const handle = new Reader(this.#world, name, group, fields);
    this.#handles.set(name, handle);
    return handle;
  }

  get openHandles() {
    return [...this.#handles.values()].filter(({ hasEnded }) => !hasEnded);
  }

  /** Those that must get a message which is sent now. */
  get owed() {
    const all = [...this.#own.values(), ...this.openHandles];
    return all.filter(({ isOwed }) => isOwed);
  }
}
