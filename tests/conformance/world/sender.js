/** Makes the messages of a world, and sends those that don't come from its client. */
import { until } from "../../tools/js/waiting.js";
import { Witness } from "./witness.js";

export class Sender {
  /** The open streams. Each has `name`, `group`, and the number of its `next` part. */
  streams = [];
  /** The number of the newest message. */
  lastId = 0;
  #world;
  #witness;
  /** By id. A text is the id, padding and a semicolon, so that the parts of a joined message can be told apart. */
  #texts = new Map();
  #nameCount = 0;
  /** A group that only the witness is in, and the last number that it has had there. */
  #ownGroup;
  #marker = 0;

  static async start(t, world, groups) {
    const sender = new Sender();
    sender.#world = world;
    sender.#ownGroup = `witness.${world.user}`;
    sender.#witness = await Witness.start(
      t,
      world.hub,
      [...groups, sender.#ownGroup],
      (frame) => sender.#onLogged(frame),
    );
    return sender;
  }

  /** Returns a new name for a transaction or a stream. */
  newName(kind) {
    return `${kind}-${++this.#nameCount}`;
  }

  /** Records a message with the `fields` of the event `send`, and returns its text. */
  newText(group, bytes, fields, copies = 1) {
    const id = ++this.lastId;
    this.#texts.set(id, `${id}${"x".repeat(bytes)};`);
    for (let count = 0; count < copies; count++) {
      this.#world.record({ event: "send", id, group, ...fields });
    }
    return this.#texts.get(id);
  }

  /** Records the terminal message of a stream. */
  newEnd(group, fields) {
    const id = endOf(fields.stream);
    this.#world.record({ event: "send", id, group, ...fields });
  }

  /**
   * Records a transaction, and returns its messages. In each of `groups` it has, for each of `runs`, that many equal
   * messages. The groups take turns.
   */
  newTransaction(groups, runs, bytes, fields) {
    const all = { ...fields, transaction: this.newName("transaction") };
    return runs.flatMap((copies) => {
      const messages = groups.map((group) => {
        return { group, text: this.newText(group, bytes, all, copies) };
      });
      return Array(copies).fill(messages).flat();
    });
  }

  /** Returns the ids in a message. It has several if history has joined the parts of a stream. */
  idsIn({ text = "", stream, isEnd }) {
    const texts = text === "" ? [] : text.split(/(?<=;)/);
    const ids = texts.map((one) => Number.parseInt(one));
    if (texts.some((one, index) => one !== this.#texts.get(ids[index]))) {
      throw new Error(`nobody has sent ${JSON.stringify(text.slice(0, 100))}`);
    }
    return isEnd ? [...ids, endOf(stream)] : ids;
  }

  /** Publishes a message to each of `groups`. */
  async send(groups, { bytes = 0, ttlSeconds } = {}) {
    const optional = ttlSeconds !== undefined;
    const kind = optional ? "expiring messages" : "messages";
    this.#world.note(`${kind} from ${this.lastId + 1} go to ${groups}`);
    const acks = groups.map((group) => {
      const content = contentOf(this.newText(group, bytes, { optional }));
      const fields = { group, ttlSeconds, ...content };
      return this.#witness.request({ type: "sendToGroup", ...fields });
    });
    await Promise.all(acks);
  }

  /** Sends from the server with a filter or exclusions in `query`. With `optional`, they may leave out the client. */
  async sendToSome(group, query, optional) {
    const body = this.newText(group, 0, { partial: true, optional });
    this.#world.note(`${body} goes to ${group}, ${JSON.stringify(query)}`);
    const path = `groups/${group}/:send`;
    await this.#world.hub.request("POST", path, { query, body });
  }

  /** Takes the arguments of `newTransaction`. */
  async sendTransaction(groups, runs, bytes) {
    this.#world.note(
      `a transaction from ${this.lastId + 1} goes to ${groups}, in runs of ${runs}`,
    );
    const messages = this.newTransaction(groups, runs, bytes).map(
      ({ group, text }) => ({ group, ...contentOf(text) }),
    );
    await this.#witness.request({ type: "transaction", messages });
  }

  newStream(group) {
    const stream = { name: this.newName("stream"), group, next: 1 };
    this.streams.push(stream);
    return stream;
  }

  /** Appends `count` parts in one request, so that they can share a revision. */
  async append(stream, count, { bytes = 0, end = false } = {}) {
    const { name, group, next: from } = stream;
    this.#world.note(
      `${name} in ${group} gets ${count} parts from ${this.lastId + 1}, end ${end}`,
    );
    const parts = Array.from({ length: count }, () =>
      contentOf(this.newText(group, bytes, { stream: name })),
    );
    stream.next += count;
    if (end) {
      this.newEnd(group, { stream: name });
      this.streams = this.streams.filter((other) => other !== stream);
    }
    const path = `groups/${group}/streams/${name}/:append`;
    const body = { from, parts, end, idleTimeoutMs: 3_600_000 };
    await this.#world.hub.request("POST", path, { body });
  }

  /** Waits until the witness has all that the hub has stored so far. */
  async catchUp() {
    const data = this.#marker + 1;
    const fields = { group: this.#ownGroup, dataType: "json", data };
    await this.#witness.request({ type: "sendToGroup", ...fields });
    await until("the witness's own message", () => this.#marker === data);
  }

  #onLogged({ group, data, stream }) {
    if (group === this.#ownGroup) {
      this.#marker = data;
      return;
    }
    this.#world.guard(() => {
      const { streamId, endOfStream } = stream ?? {};
      const message = { text: data, stream: streamId, isEnd: endOfStream };
      for (const id of this.idsIn(message)) {
        this.#world.record({ event: "logged", id });
      }
    });
  }
}

function contentOf(text) {
  return { dataType: "text", data: text };
}

function endOf(stream) {
  return `the end of ${stream}`;
}
