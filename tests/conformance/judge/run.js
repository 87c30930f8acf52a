/** The events that `judge.js` describes, sorted by their subject. A time is an index into the events, and a place one into `log`. */
export class Run {
  features = [];
  groups = new Map();
  requests = new Map();
  readers = new Map();
  /** The messages that the hub has stored, in its order. */
  log = [];
  violations = [];
  /** By id, the equal messages. */
  #copies = new Map();
  /** The events that have no subject. */
  #others = [];

  constructor(events) {
    for (const [time, event] of events.entries()) this.#add({ ...event, time });
  }

  /** Returns the events with one of these names. */
  all(...names) {
    return this.#others.filter(({ event }) => names.includes(event));
  }

  /** Returns the first event with this name between two times. */
  between(name, from, to) {
    return this.all(name).find(({ time }) => from < time && time < to);
  }

  /** Returns the time of the last `settled` before `time`. No earlier fault excuses anything. */
  settledBefore(time) {
    return this.all("settled").findLast((one) => one.time < time)?.time ?? -1;
  }

  settledAfter(time) {
    return this.between("settled", time, Infinity)?.time ?? Infinity;
  }

  copiesOf(id) {
    return find(this.#copies, id);
  }

  #add(fields) {
    const { event, time } = fields;
    const group = () => find(this.groups, fields.group);
    const reader = () => find(this.readers, fields.reader);
    switch (event) {
      case "client":
        this.features = fields.features;
        break;
      case "group":
        this.groups.set(fields.group, { ...fields, rightsAt: Infinity });
        break;
      case "rights":
        group().rightsAt = Math.min(group().rightsAt, time);
        break;
      case "request":
        this.requests.set(fields.request, { ...fields, messages: [] });
        break;
      case "outcome":
        Object.assign(find(this.requests, fields.request), {
          outcome: fields.outcome,
          outcomeAt: time,
        });
        break;
      case "send":
        this.#send({ ...fields, group: group(), sentAt: time });
        break;
      case "logged":
        this.#store(fields.id);
        break;
      case "open":
        this.#open(fields, group());
        break;
      case "message":
        this.#receive(reader(), fields);
        break;
      case "join":
      case "answer":
      case "ready":
      case "gap":
      case "end":
      case "left":
        reader()[event].push(time);
        break;
      case "session":
      case "cut":
      case "revocation":
      case "sessionEnd":
      case "tombstoneLost":
      case "stop":
      case "start":
      case "settled":
      case "job":
      case "completed":
        this.#others.push(fields);
        break;
      default:
        throw new TypeError(`there is no event ${JSON.stringify(event)}`);
    }
  }

  #send(message) {
    const { id, request } = message;
    this.#copies.set(id, [...(this.#copies.get(id) ?? []), message]);
    if (request !== undefined) {
      find(this.requests, request).messages.push(message);
    }
  }

  #store(id) {
    const message = this.copiesOf(id).find(({ place }) => place === undefined);
    if (message) message.place = this.log.push(message) - 1;
    else this.violations.push(`${id} was published twice`);
  }

  #open(fields, group) {
    this.readers.set(fields.reader, {
      ...fields,
      name: fields.reader,
      group,
      /** The place of the last message that was stored before it opened. */
      openedAfter: this.log.length - 1,
      /** By id, how many of the equal messages it has had. */
      counts: new Map(),
      received: [],
      join: [],
      answer: [],
      ready: [],
      gap: [],
      end: [],
      left: [],
    });
  }

  /** Equal messages can't be told apart, so a reader that has only some is taken to have the first ones. */
  #receive(reader, { id, time }) {
    const count = reader.counts.get(id) ?? 0;
    reader.counts.set(id, count + 1);
    const message = this.copiesOf(id)[count];
    if (message) reader.received.push({ message, time });
    else this.violations.push(`${reader.name} has ${id} twice`);
  }
}

/** Returns the last message that the reader had at `time`. */
export function lastMessageOf(reader, time) {
  return reader.received.findLast((one) => one.time < time)?.message;
}

function find(map, key) {
  if (map.has(key)) return map.get(key);
  throw new TypeError(`no earlier event has declared ${JSON.stringify(key)}`);
}
