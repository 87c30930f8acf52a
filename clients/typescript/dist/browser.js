// src/async.ts
function ignore() {
}
function optional(promise) {
  promise.catch(ignore);
  return promise;
}
function deferred() {
  const result = {};
  result.promise = optional(new Promise((resolve, reject) => Object.assign(result, { resolve, reject })));
  return result;
}
function sleep(milliseconds) {
  return new Promise((resolve) => setTimeout(resolve, milliseconds));
}
function cancellable(generate) {
  const abort = new AbortController();
  const generator = generate(abort.signal);
  const finish = generator.return.bind(generator);
  generator.return = (value) => {
    abort.abort();
    return finish(value);
  };
  return generator;
}
var BACKOFF_FIRST_MS = 50;
var BACKOFF_MAX_MS = 2e3;
function backoff(failures) {
  return Math.min(BACKOFF_FIRST_MS * 2 ** failures, BACKOFF_MAX_MS) * (1 + Math.random()) / 2;
}
var Queue = class {
  #items = [];
  #readers = [];
  #isEnded = false;
  push(item) {
    const reader = this.#readers.shift();
    if (reader) reader(item);
    else this.#items.push(item);
  }
  /** Returns an item that was taken to the front of the queue. */
  putBack(item) {
    if (this.#readers.length > 0) this.push(item);
    else this.#items.unshift(item);
  }
  /** Resolves to `undefined` once the queue has ended and is empty, or `signal` is aborted. */
  async take(signal) {
    if (signal.aborted) return void 0;
    if (this.#items.length > 0 || this.#isEnded) return this.#items.shift();
    return new Promise((resolve) => {
      const reader = (item) => {
        signal.removeEventListener("abort", cancel);
        resolve(item);
      };
      const cancel = () => {
        this.#readers.splice(this.#readers.indexOf(reader), 1);
        reader(void 0);
      };
      signal.addEventListener("abort", cancel);
      this.#readers.push(reader);
    });
  }
  /** Removes and returns all items. */
  clear() {
    return this.#items.splice(0);
  }
  end() {
    this.#isEnded = true;
    for (const reader of this.#readers.splice(0)) reader(void 0);
  }
};
function randomId() {
  return Array.from(crypto.getRandomValues(new Uint8Array(16)), (byte) => byte.toString(16).padStart(2, "0")).join("");
}

// src/open_socket.ts
var openSocket = (url, subprotocol, listener) => {
  const socket = new WebSocket(url, subprotocol);
  let receivedBytes = 0;
  socket.binaryType = "arraybuffer";
  socket.onopen = () => listener.onOpen();
  socket.onclose = ({ code, reason }) => listener.onClose(code, reason);
  socket.onmessage = ({ data: data2 }) => {
    const encoded = typeof data2 === "string" ? data2 : new Uint8Array(data2);
    receivedBytes += encoded.length;
    listener.onMessage(encoded);
  };
  return {
    get receivedBytes() {
      return receivedBytes;
    },
    get bufferedBytes() {
      return socket.bufferedAmount;
    },
    send(encoded) {
      if (socket.readyState === WebSocket.OPEN) socket.send(encoded);
    },
    close: (code) => socket.close(code),
    terminate() {
      if (socket.readyState !== WebSocket.CONNECTING) return false;
      socket.close();
      return true;
    }
  };
};

// src/frames.ts
var jsonCodec = {
  subprotocol: "json.reliable.webpubsub.azure.v1",
  encode: (frame) => JSON.stringify(frame),
  decode: (encoded) => JSON.parse(encoded)
};

// src/payload.ts
function toContent(payload) {
  const { text, json, binary, protobuf } = payload ?? {};
  if ([text, json, binary, protobuf].filter((value) => value !== void 0).length !== 1) return {};
  if (typeof text === "string") return { dataType: "text", data: text };
  if (binary instanceof Uint8Array) return { dataType: "binary", data: toBase64(binary) };
  if (protobuf instanceof Uint8Array) return { dataType: "protobuf", data: toBase64(protobuf) };
  const data2 = copyJson(json) ?? null;
  return data2 === null ? {} : { dataType: "json", data: data2 };
}
function toPayload({ dataType, data: data2 }) {
  if (data2 === void 0) return { text: "" };
  if (dataType === "text") return { text: data2 };
  if (dataType === "binary") return { binary: toBytes(data2) };
  if (dataType === "protobuf") return { protobuf: toBytes(data2) };
  return { json: data2 };
}
function copyJson(value) {
  const text = JSON.stringify(value);
  return text === void 0 ? void 0 : JSON.parse(text);
}
function toBytes(data2) {
  if (data2 instanceof Uint8Array) return data2;
  const characters = atob(data2);
  const bytes = new Uint8Array(characters.length);
  for (let index = 0; index < bytes.length; index++) bytes[index] = characters.charCodeAt(index);
  return bytes;
}
function toBase64(bytes) {
  const chunk = 8192;
  let characters = "";
  for (let start = 0; start < bytes.length; start += chunk) characters += String.fromCharCode(...bytes.subarray(start, start + chunk));
  return btoa(characters);
}

// src/protobuf.ts
var VARINT = 0;
var FIXED_64 = 1;
var LENGTH_DELIMITED = 2;
var FIXED_32 = 5;
var string = (name) => [name, "string"];
var integer = (name) => [name, "integer"];
var boolean = (name) => [name, "boolean"];
var ackId = integer("ackId");
var group = string("group");
var streamId = string("streamId");
var subscription = string("subscription");
var data = ["data", "data"];
var metadata = ["metadata", "map"];
var error = ["error", { 1: string("name"), 2: string("message"), 3: string("userErrorCode") }];
var ANY = { 1: string("typeUrl"), 2: ["value", "bytes"] };
var MAP_ENTRY = { 1: string("key"), 2: string("value") };
var MESSAGE_DATA = { 1: string("text"), 2: ["binary", "bytes"], 3: ["protobuf", "bytes"], 4: string("json") };
var POSITION = { 1001: string("position"), 1002: integer("rewound"), 1003: boolean("complete") };
var STREAM_START = { 1: streamId, 2: integer("idleTimeoutMs") };
var ITEM = { 1: group, 2: data, 3: metadata, 4: boolean("noEcho"), 5: integer("ttlSeconds") };
var OUTCOMES = ["", "complete", "abandon", "deadLetter", "renew"];
var SETTLE = { 1: subscription, 2: string("delivery"), 3: ["outcome", OUTCOMES], 4: integer("delaySeconds"), 5: ackId };
var STREAM_POSITION = { 1: streamId, 2: integer("streamSequenceId"), 3: boolean("endOfStream"), 4: error };
var DELIVERY = { 1: string("id"), 2: subscription, 3: integer("attempt"), 4: integer("waitSeconds") };
var UPSTREAM = {
  1: ["sendToGroup", { 1: group, 2: ackId, 3: data, 4: boolean("noEcho"), 5: integer("ttlSeconds"), 6: metadata, 7: ["stream", STREAM_START] }],
  5: ["event", { 1: string("event"), 2: data, 3: ackId, 4: metadata }],
  6: ["joinGroup", { 1: group, 2: ackId, 1001: string("rewind") }],
  7: ["leaveGroup", { 1: group, 2: ackId }],
  8: ["sequenceAck", { 1: integer("sequenceId") }],
  9: ["ping", {}],
  10: ["invoke", { 1: string("event"), 2: string("invocationId"), 3: data, 4: metadata }],
  11: ["cancelInvocation", { 1: string("invocationId") }],
  13: ["streamData", { 1: streamId, 2: integer("streamSequenceId"), 3: data }],
  14: ["streamEnd", { 1: streamId, 2: ["error", { 1: string("message"), 2: string("userErrorCode") }] }],
  1001: ["transaction", { 1: ackId, 2: ["messages", ITEM], 3: integer("sequenceId"), 4: ["settle", SETTLE] }],
  1002: ["subscribe", { 1: subscription, 2: ackId, 3: integer("credit") }],
  1003: ["unsubscribe", { 1: subscription, 2: ackId }],
  1004: ["settle", SETTLE]
};
var SYSTEM = {
  1: ["connected", { 1: string("connectionId"), 2: string("userId"), 3: string("reconnectionToken"), ...POSITION }],
  2: ["disconnected", { 2: string("message") }]
};
var DOWNSTREAM = {
  1: ["ack", { 1: ackId, 2: boolean("success"), 3: error, ...POSITION }],
  2: [
    "message",
    { 2: group, 3: data, 4: integer("sequenceId"), 5: metadata, 6: ["stream", STREAM_POSITION], 1001: integer("revision"), 1002: ["delivery", DELIVERY] }
  ],
  3: ["system", SYSTEM],
  4: ["pong", {}],
  5: ["invokeResponse", { 1: string("invocationId"), 2: boolean("success"), 3: data, 4: error, 5: metadata, 1001: boolean("duplicate") }],
  6: ["streamAck", { 1: streamId, 2: integer("expectedSequenceId") }],
  7: ["streamNack", { 1: streamId, 4: integer("expectedSequenceId") }],
  8: ["streamClosed", { 1: streamId, 2: error }]
};
var encoder = new TextEncoder();
var decoder = new TextDecoder("utf-8", { ignoreBOM: true });
var protobufCodec = {
  subprotocol: "protobuf.reliable.webpubsub.azure.v1",
  encode: (frame) => encode(UPSTREAM, { [frame.type]: frame }),
  decode(encoded) {
    if (typeof encoded === "string") throw new Error("a text frame on the protobuf subprotocol");
    const [type, frame] = oneOf(decode(DOWNSTREAM, encoded));
    if (type !== "system") return { type, ...frame };
    const [event, details] = oneOf(frame);
    return { type, event, ...details };
  }
};
function isAny(bytes) {
  try {
    const again = encode(ANY, decode(ANY, bytes));
    return again.length === bytes.length && again.every((byte, index) => byte === bytes[index]);
  } catch {
    return false;
  }
}
function oneOf(message) {
  return Object.entries(message)[0] ?? [];
}
function encode(schema, message) {
  const parts = [];
  for (const [field, [name, type]] of Object.entries(schema)) {
    if (message[name] === void 0) continue;
    for (const value of encodeValues(type, message[name], message)) {
      if (typeof value === "number") parts.push(varint(Number(field) * 8 + VARINT), varint(value));
      else parts.push(varint(Number(field) * 8 + LENGTH_DELIMITED), varint(value.length), value);
    }
  }
  const bytes = new Uint8Array(parts.reduce((sum, part) => sum + part.length, 0));
  let offset = 0;
  for (const part of parts) {
    bytes.set(part, offset);
    offset += part.length;
  }
  return bytes;
}
function encodeValues(type, value, { dataType }) {
  if (type === "integer" || type === "boolean") return [Number(value)];
  if (type === "string") return [encoder.encode(value)];
  if (type === "bytes") return [toBytes(value)];
  if (type === "map") return Object.entries(value).map(([key, value2]) => encode(MAP_ENTRY, { key, value: value2 }));
  if (type === "data") return [encode(MESSAGE_DATA, { [dataType]: dataType === "json" ? JSON.stringify(value) : value })];
  if (Array.isArray(type)) return [type.indexOf(value)];
  return [value].flat().map((item) => encode(type, item));
}
function varint(value) {
  const bytes = [];
  for (; value > 127; value = Math.floor(value / 128)) bytes.push(value % 128 + 128);
  return [...bytes, value];
}
function decode(schema, bytes) {
  const message = {};
  let offset = 0;
  const readBytes = (length) => {
    if (offset + length > bytes.length) throw new Error("a truncated protobuf message");
    return bytes.subarray(offset, offset += length);
  };
  const readVarint = () => {
    for (let value = 0, scale = 1; offset < bytes.length; scale *= 128) {
      const byte = bytes[offset++];
      value += byte % 128 * scale;
      if (byte < 128) return value;
    }
    throw new Error("a truncated protobuf message");
  };
  while (offset < bytes.length) {
    const tag = readVarint();
    const [name, type] = schema[Math.floor(tag / 8)] ?? [];
    const wireType = tag % 8;
    if (wireType === VARINT) {
      const value = readVarint();
      if (name) message[name] = type === "boolean" ? value !== 0 : value;
    } else if (wireType === LENGTH_DELIMITED) {
      const value = readBytes(readVarint());
      if (name && type) decodeField(message, name, type, value);
    } else if (wireType === FIXED_64 || wireType === FIXED_32) {
      readBytes(wireType === FIXED_64 ? 8 : 4);
    } else {
      throw new Error("an invalid protobuf field");
    }
  }
  return message;
}
function decodeField(message, name, type, bytes) {
  if (type === "string") {
    message[name] = decoder.decode(bytes);
  } else if (type === "bytes") {
    message[name] = new Uint8Array(bytes);
  } else if (type === "map") {
    const { key = "", value = "" } = decode(MAP_ENTRY, bytes);
    message[name] = { ...message[name], [key]: value };
  } else if (type === "data") {
    const [dataType, data2] = oneOf(decode(MESSAGE_DATA, bytes));
    Object.assign(message, { dataType, data: dataType === "json" ? JSON.parse(data2) : data2 });
  } else {
    message[name] = decode(type, bytes);
  }
}

// src/connection.ts
var CODECS = { json: jsonCodec, protobuf: protobufCodec };
var CLOSE_NORMAL = 1e3;
var CLOSE_TO_RESUME = 4e3;
var CLOSE_SESSION_ENDED = 1008;
var CLOSE_ABNORMAL = 1006;
var TICKS_PER_TIMEOUT = 5;
var IDLE_TICKS = 3 * TICKS_PER_TIMEOUT;
var ACK_TICKS = 6 * TICKS_PER_TIMEOUT;
var CONNECT_TICKS = 6 * TICKS_PER_TIMEOUT;
var RESUME_TICKS = 2 * TICKS_PER_TIMEOUT;
var Connection = class {
  #owner;
  #timeoutMs;
  #attempt;
  /** A socket that a browser could not drop. Its close frame waits until the session is on another socket. */
  #abandoned;
  #failures = 0;
  #ticker;
  #redialTimer;
  #isRunning = false;
  #onClosed;
  constructor(owner, responseTimeoutMs) {
    this.#owner = owner;
    this.#timeoutMs = responseTimeoutMs;
  }
  start() {
    this.#isRunning = true;
    this.#ticker = setInterval(() => this.#tick(), this.#timeoutMs / TICKS_PER_TIMEOUT);
    globalThis.addEventListener?.("online", this.#onOnline);
    void this.#dial();
  }
  /** Closes the socket with `code`, and waits for the gateway's reply for at most the response timeout. */
  async stop(code) {
    this.#isRunning = false;
    clearInterval(this.#ticker);
    clearTimeout(this.#redialTimer);
    globalThis.removeEventListener?.("online", this.#onOnline);
    this.#closeAbandoned();
    const socket = this.#attempt?.socket;
    if (socket) {
      const closed = deferred();
      const timer = setTimeout(closed.resolve, this.#timeoutMs);
      this.#onClosed = closed.resolve;
      socket.close(code);
      await closed.promise;
      clearTimeout(timer);
      socket.terminate();
    }
    this.#attempt = void 0;
  }
  /** Does nothing without an open socket. */
  send(frame, isRepeat = false) {
    const attempt = this.#attempt;
    if (!attempt?.socket) return;
    attempt.socket.send(attempt.codec.encode(frame));
    this.#owner.onSent(frame, isRepeat);
  }
  #onOnline = () => {
    if (!this.#attempt) void this.#dial();
    else if (this.#attempt.isConfirmed) this.#ping(this.#attempt);
  };
  async #dial() {
    clearTimeout(this.#redialTimer);
    const { url, codec, isResume } = this.#owner.target(this.#failures);
    const attempt = { codec, isResume, isConfirmed: false, isReceiving: false, ticks: 0, silentTicks: 0, receivedBytes: 0, bufferedBytes: 0 };
    this.#attempt = attempt;
    const isCurrent = () => this.#isRunning && this.#attempt === attempt;
    try {
      const address = await url;
      if (!isCurrent()) return;
      attempt.socket = openSocket(address, codec.subprotocol, {
        // A resumed session gets no greeting, so a pong has to confirm it.
        onOpen: () => isCurrent() && isResume && this.send({ type: "ping" }),
        onMessage: (encoded) => isCurrent() && this.#onMessage(attempt, encoded),
        onClose: (code, reason, status) => {
          if (isCurrent()) this.#end(attempt, { code, reason, status });
          else if (this.#attempt === attempt) this.#onClosed?.();
        }
      });
    } catch (error2) {
      if (isCurrent()) this.#owner.onError(error2);
      if (isCurrent()) this.#end(attempt, { code: CLOSE_ABNORMAL, reason: "there is no URL to connect to" });
    }
  }
  #onMessage(attempt, encoded) {
    let frame;
    try {
      frame = attempt.codec.decode(encoded);
      attempt.isReceiving ||= frame.type === "message";
    } catch {
      return this.#drop(attempt, "the gateway sent a malformed frame");
    }
    const isFarewell = frame.type === "system" && frame.event === "disconnected";
    if (!attempt.isConfirmed && !isFarewell) {
      attempt.isConfirmed = true;
      this.#closeAbandoned();
      if (attempt.isResume) this.#owner.onResumed();
    }
    if (this.#isRunning) this.#owner.onFrame(frame, encoded.length);
  }
  #tick() {
    const attempt = this.#attempt;
    if (!attempt) return;
    attempt.ticks++;
    if (attempt.isConfirmed && attempt.socket) return this.#checkAlive(attempt, attempt.socket);
    const limit = attempt.isResume ? RESUME_TICKS + this.#failures * TICKS_PER_TIMEOUT : CONNECT_TICKS;
    if (attempt.ticks > Math.min(limit, CONNECT_TICKS)) this.#drop(attempt, "the gateway did not accept the connection in time");
  }
  #checkAlive(attempt, { receivedBytes, bufferedBytes }) {
    const isUploading = bufferedBytes < attempt.bufferedBytes;
    const hasMoved = isUploading || receivedBytes > attempt.receivedBytes;
    const age = isUploading || attempt.isReceiving ? { any: 0, prompt: 0 } : this.#owner.ageRequests();
    Object.assign(attempt, { receivedBytes, bufferedBytes, isReceiving: false });
    attempt.silentTicks = hasMoved ? 0 : attempt.silentTicks + 1;
    if (hasMoved) attempt.pingedAt = void 0;
    if (attempt.pingedAt !== void 0 && attempt.silentTicks - attempt.pingedAt >= TICKS_PER_TIMEOUT) {
      this.#drop(attempt, "the gateway did not answer a ping");
    } else if (age.prompt > ACK_TICKS) {
      this.#drop(attempt, "the gateway did not acknowledge a request");
    } else if (attempt.silentTicks >= IDLE_TICKS || age.any >= TICKS_PER_TIMEOUT && attempt.silentTicks >= TICKS_PER_TIMEOUT - 1) {
      this.#ping(attempt);
    }
  }
  #ping(attempt) {
    if (attempt.pingedAt !== void 0) return;
    attempt.pingedAt = attempt.silentTicks;
    this.send({ type: "ping" });
  }
  #drop(attempt, reason) {
    if (attempt.socket?.terminate() === false) {
      this.#closeAbandoned();
      this.#abandoned = attempt.socket;
    }
    this.#end(attempt, { code: CLOSE_ABNORMAL, reason });
  }
  #closeAbandoned() {
    this.#abandoned?.close(CLOSE_TO_RESUME);
    this.#abandoned = void 0;
  }
  #end(attempt, end) {
    this.#attempt = void 0;
    const hasWorked = attempt.isConfirmed && (attempt.isResume || attempt.ticks > 0);
    this.#failures = hasWorked ? 0 : this.#failures + 1;
    this.#redialTimer = setTimeout(() => void this.#dial(), backoff(this.#failures));
    this.#owner.onEnd(end);
  }
};

// src/errors.ts
var RefusedError = class extends Error {
  constructor(code, message, position) {
    super(`${code}: ${message}`);
    this.code = code;
    this.position = position;
  }
  code;
  position;
  name = "RefusedError";
};
var SessionLostError = class extends Error {
  name = "SessionLostError";
  constructor() {
    super("the session ended, and the request may or may not have taken effect");
  }
};
var OutstandingLimitError = class extends Error {
  name = "OutstandingLimitError";
  constructor() {
    super("too many requests are waiting for their outcome");
  }
};
var ClosedError = class extends Error {
  name = "ClosedError";
};
var HandshakeError = class extends Error {
  constructor(status, reason) {
    super(`the gateway refused the connection: ${reason}`);
    this.status = status;
  }
  status;
  name = "HandshakeError";
};
var StoreError = class extends Error {
  name = "StoreError";
};
var StoreLockedError = class extends StoreError {
  name = "StoreLockedError";
};

// src/groups.ts
var KEY_PREFIX = "group/";
var REPEATS_KEY_PREFIX = "repeats/";
var KNOWN_KEY_PREFIX = "known/";
var RECEIVED_START_KEY_PREFIX = "received-start/";
var EPOCH_KEY = "epoch";
var Groups = class {
  #journal;
  #requests;
  #onRejoined;
  /** For each joined group, whether it has history. */
  #joined = /* @__PURE__ */ new Map();
  #progress = /* @__PURE__ */ new Map();
  /** For each group that is being rejoined, whether the rewind asks for everything that the application lacks. */
  #rejoins = /* @__PURE__ */ new Map();
  #repeats = /* @__PURE__ */ new Map();
  #received = /* @__PURE__ */ new Map();
  /**
   * For each group, the revisions that earlier sessions have delivered in full. A session that starts in the group, such as by its
   * token, may get them again through `rewind_on_join` or its URL.
   */
  #knownRevisions = /* @__PURE__ */ new Map();
  #restoredRequests = /* @__PURE__ */ new WeakSet();
  /** The first half of every position in the hub's log. */
  #epoch;
  /** The epoch of the last lost session. */
  #lostEpoch;
  constructor(journal, requests, onRejoined) {
    this.#journal = journal;
    this.#requests = requests;
    this.#onRejoined = onRejoined;
  }
  get names() {
    return [...this.#joined.keys()];
  }
  restore(stored, requests) {
    for (const { frame, isRejoin } of requests) if (isRejoin && frame.type === "joinGroup") this.#rejoins.set(frame.group, false);
    this.#restoredRequests = new WeakSet(requests);
    this.#repeats = new Map(stored.list(REPEATS_KEY_PREFIX));
    this.#knownRevisions = new Map(stored.list(KNOWN_KEY_PREFIX));
    for (const [group2, start] of stored.list(RECEIVED_START_KEY_PREFIX)) this.#received.set(group2, { start, end: start, isOpen: true });
    this.#joined = new Map(stored.list(KEY_PREFIX));
    this.#epoch = stored.get(EPOCH_KEY);
  }
  positionOf({ revision }) {
    return revision === void 0 || this.#epoch === void 0 ? void 0 : `${this.#epoch}.${revision}`;
  }
  /** Records a message. Returns false if the lost session has delivered it already. */
  accept(frame) {
    const { group: group2, revision, sequenceId } = frame;
    if (group2 === void 0 || revision === void 0) return true;
    this.#addReceived(group2, revision);
    const known = this.#knownRevisions.get(group2);
    if (known && known.start <= revision && revision < known.end) return false;
    const [checksum, repeats] = [checksumOf(frame), this.#repeats.get(group2)];
    const repeat = repeats?.find((one) => one.revision === revision && one.checksum === checksum && (one.sequenceId ?? sequenceId) === sequenceId);
    if (repeat) {
      repeat.sequenceId = sequenceId;
      this.#setRepeats(group2, repeats);
      return false;
    }
    const last = this.#progress.get(group2);
    if (last?.revision === revision) last.checksums.push(checksum);
    else this.#progress.set(group2, { revision, checksums: [checksum], isExact: last !== void 0 && last.revision < revision });
    return true;
  }
  /** Learns the epoch from a position in any response. */
  onPosition(position) {
    const epoch = position?.split(".")[0];
    if (epoch !== void 0 && epoch !== this.#epoch) this.#journal.set(EPOCH_KEY, this.#epoch = epoch);
  }
  /** Prepares to drop what a new session's own rewind repeats. Only revisions before `position` are dropped, so a live message never is. */
  onNewSession(position) {
    this.onPosition(position);
    const openedRevision = Number(position?.split(".")[1]);
    for (const [group2, { epoch, revision }] of this.#progress) {
      const isSameEpoch = epoch !== void 0 && epoch === this.#epoch;
      if (isSameEpoch ? revision >= openedRevision : !this.#joined.has(group2)) this.#progress.delete(group2);
    }
    for (const [group2, { start, end }] of this.#received) {
      const last = this.#progress.get(group2);
      if (position === void 0 || this.#epoch !== this.#lostEpoch || end > openedRevision) {
        this.#received.delete(group2);
      } else if (last?.revision === end - 1 && last.isExact && last.checksums.length > 0) {
        this.#setKnownRevisions(group2, { start, end: last.revision });
        this.#setRepeats(group2, last.checksums.map((checksum) => ({ revision: last.revision, checksum })));
      } else {
        this.#setKnownRevisions(group2, { start, end });
      }
    }
  }
  onOutcome(request, response) {
    const { frame } = request;
    if (frame.type !== "joinGroup" && frame.type !== "leaveGroup") return;
    const { group: group2 } = frame;
    if (response.error) {
      if (request.isRejoin) this.#onRejoinRefused(request, group2, frame.rewind, response);
      return;
    }
    if (frame.type === "leaveGroup") return this.#forget(group2);
    const { position, rewound, complete } = response;
    if (rewound && !request.isRejoin) {
      this.#setKnownRevisions(group2, void 0);
      this.#setRepeats(group2, void 0);
    }
    const isNew = request.isRejoin || !this.#joined.has(group2);
    if (position && !rewound && !this.#restoredRequests.has(request) && isNew && !this.#progress.has(group2)) {
      this.#progress.set(group2, { revision: Number(position.split(".")[1]), checksums: [], isExact: true });
    }
    this.#joined.set(group2, position !== void 0);
    this.#journal.set(KEY_PREFIX + group2, position !== void 0);
    if (!request.isRejoin) return;
    const isExact = this.#rejoins.get(group2) === true;
    this.#rejoins.delete(group2);
    this.#onRejoined({ group: group2, complete: isExact && complete === true && (rewound ?? 0) > 0 });
  }
  /** With `hasGap`, messages that had arrived were dropped, so the progress no longer says what the application has. */
  onSessionLost(hasGap) {
    for (const [group2, progress] of this.#progress) {
      progress.epoch ??= this.#epoch;
      if (hasGap) this.#progress.delete(group2);
    }
    for (const group2 of this.#repeats.keys()) this.#setRepeats(group2, void 0);
    for (const group2 of this.#knownRevisions.keys()) this.#setKnownRevisions(group2, void 0);
    for (const [group2, received] of this.#received) this.#setReceived(group2, hasGap ? void 0 : { ...received, isOpen: false });
    this.#lostEpoch = this.#epoch;
    this.#journal.set(EPOCH_KEY, this.#epoch = void 0);
  }
  /** Joins the lost session's groups again. */
  rejoin() {
    for (const [group2, hasHistory] of this.#joined) {
      const last = this.#progress.get(group2);
      this.#rejoins.set(group2, last?.epoch !== void 0 && last.isExact && !this.#rejoins.has(group2));
      if (last?.epoch === void 0) {
        this.#progress.delete(group2);
        this.#join(group2, hasHistory ? "0" : void 0);
      } else if (last.isExact && last.checksums.length > 0) {
        this.#setRepeats(group2, last.checksums.map((checksum) => ({ revision: last.revision, checksum })));
        this.#join(group2, `${last.epoch}.${last.revision - 1}`);
      } else {
        this.#join(group2, `${last.epoch}.${last.revision}`);
      }
    }
  }
  clear() {
    for (const group2 of this.names) this.#forget(group2);
  }
  /** Asks for less: first for what is still kept, then for no earlier messages, and then as for a group without history. */
  #onRejoinRefused({ result }, group2, rewind, { error: error2, position }) {
    this.#progress.delete(group2);
    this.#setRepeats(group2, void 0);
    if (this.#requests.filter((frame) => frame.type === "leaveGroup" && frame.group === group2).length > 0) return;
    if (rewind === void 0 || !["Compacted", "BadRequest"].includes(error2.name)) {
      this.#forget(group2);
      return void result.promise.catch((error3) => this.#onRejoined({ group: group2, complete: false, error: error3 }));
    }
    const canContinue = error2.name === "Compacted" && position?.split(".")[0] === rewind.split(".")[0] && this.#rejoins.get(group2);
    this.#rejoins.set(group2, false);
    this.#join(group2, canContinue ? position : rewind === "0" ? void 0 : "0");
  }
  #join(group2, rewind) {
    this.#requests.submit({ type: "joinGroup", group: group2, rewind }, { isRejoin: true, isUrgent: true });
  }
  #forget(group2) {
    this.#joined.delete(group2);
    this.#progress.delete(group2);
    this.#rejoins.delete(group2);
    this.#setRepeats(group2, void 0);
    this.#setKnownRevisions(group2, void 0);
    this.#setReceived(group2, void 0);
    this.#journal.set(KEY_PREFIX + group2, void 0);
  }
  #addReceived(group2, revision) {
    const received = this.#received.get(group2);
    if (!received || revision < received.start || !received.isOpen && revision >= received.end) {
      this.#setReceived(group2, { start: revision, end: revision + 1, isOpen: true });
    } else if (received.isOpen) {
      received.end = Math.max(received.end, revision + 1);
    } else {
      this.#setReceived(group2, { ...received, isOpen: true });
    }
  }
  /** Stores the start of an open range, so that a process that resumes the session can continue it. */
  #setReceived(group2, received) {
    if (received) this.#received.set(group2, received);
    else if (!this.#received.delete(group2)) return;
    this.#journal.set(RECEIVED_START_KEY_PREFIX + group2, received?.isOpen ? received.start : void 0);
  }
  #setKnownRevisions(group2, range) {
    if (range) this.#knownRevisions.set(group2, range);
    else if (!this.#knownRevisions.delete(group2)) return;
    this.#journal.set(KNOWN_KEY_PREFIX + group2, range);
  }
  #setRepeats(group2, repeats) {
    if (repeats) this.#repeats.set(group2, repeats);
    else if (!this.#repeats.delete(group2)) return;
    this.#journal.set(REPEATS_KEY_PREFIX + group2, repeats);
  }
};
function checksumOf(frame) {
  const { text, json, binary, protobuf } = toPayload(frame);
  const bytes = binary ?? protobuf ?? new TextEncoder().encode(text ?? JSON.stringify(json));
  let hash = 2166136261;
  for (const byte of bytes) hash = Math.imul(hash ^ byte, 16777619);
  return hash >>> 0;
}

// src/validation.ts
var GROUP_LENGTH_MAX = 1024;
var ID_BYTES_MAX = 1024;
var TTL_SECONDS_MAX = 300;
var METADATA_BYTES_MAX = 8192;
var JSON_DEPTH_MAX = 128;
var UINT32_MAX = 2 ** 32 - 1;
var NAME = /^[A-Za-z][\w.-]{0,127}$/;
var METADATA_KEY = /^[\w!#$%&'*+.^`|~-]{1,256}$/;
var METADATA_VALUE = /^[\0-\x7f]{0,1024}$/;
function check(isValid, rule) {
  if (!isValid) throw new RefusedError("BadRequest", rule);
}
function validate(frame) {
  check(!isDeeper(frame, JSON_DEPTH_MAX), `JSON may be nested ${JSON_DEPTH_MAX} levels deep, including the request around it`);
  switch (frame.type) {
    case "sendToGroup":
      checkPublish(frame);
      if (!frame.stream) return checkPayload(frame);
      checkId(frame.stream.streamId);
      return checkInteger("idleTimeoutMs", frame.stream.idleTimeoutMs, UINT32_MAX);
    case "joinGroup":
    case "leaveGroup":
      checkGroup(frame.group);
      return checkOptionalText("rewind", frame.rewind);
    case "event":
    case "invoke":
      if (frame.type === "invoke") checkId(frame.invocationId);
      checkName(frame.event);
      checkMetadata(frame.metadata);
      return checkPayload(frame);
    case "transaction":
      frame.messages.forEach(checkPublish);
      frame.messages.forEach(checkPayload);
      return frame.settle.forEach(checkSettlement);
    case "streamData":
      return checkPayload(frame);
    case "streamEnd":
      checkOptionalText("message", frame.error?.message);
      return checkOptionalText("userErrorCode", frame.error?.userErrorCode);
    case "subscribe":
      checkName(frame.subscription);
      return checkInteger("credit", frame.credit, UINT32_MAX);
    case "settle":
      return checkSettlement(frame);
  }
}
function checkPublish({ group: group2, metadata: metadata2, noEcho, ttlSeconds }) {
  checkGroup(group2);
  checkMetadata(metadata2);
  checkInteger("ttlSeconds", ttlSeconds, TTL_SECONDS_MAX);
  check(noEcho === void 0 || typeof noEcho === "boolean", "noEcho must be a boolean");
}
function checkSettlement({ delaySeconds }) {
  checkInteger("delaySeconds", delaySeconds, UINT32_MAX);
}
function checkPayload({ dataType, data: data2 }) {
  check(dataType, "the data must be one of { text }, { json }, { binary } and { protobuf }, and JSON must not be null");
  check(dataType !== "protobuf" || isAny(toBytes(data2)), "{ protobuf } must be an encoded google.protobuf.Any; other messages go in { binary }");
}
function checkGroup(group2) {
  const isValid = isText(group2) && group2.length <= GROUP_LENGTH_MAX && /\P{White_Space}/u.test(group2);
  check(isValid, `a group's name must not be blank, and may have ${GROUP_LENGTH_MAX} characters`);
}
function checkName(name) {
  check(isText(name) && NAME.test(name), "a name must be a letter, followed by up to 127 letters, digits and _ . -");
}
function checkId(id) {
  check(isText(id) && id !== "" && new TextEncoder().encode(id).length <= ID_BYTES_MAX, `an id must have 1 to ${ID_BYTES_MAX} bytes`);
}
function checkMetadata(metadata2 = {}) {
  let bytes = 0;
  for (const [key, value] of Object.entries(metadata2)) {
    check(METADATA_KEY.test(key), "a metadata key must be a valid HTTP header name of up to 256 characters");
    check(isText(value) && METADATA_VALUE.test(value), "a metadata value or message id must be up to 1024 ASCII characters");
    bytes += key.length + value.length;
  }
  check(bytes <= METADATA_BYTES_MAX, `metadata may have ${METADATA_BYTES_MAX} bytes`);
}
function checkInteger(name, value, max) {
  check(value === void 0 || Number.isInteger(value) && value >= 0 && value <= max, `${name} must be an integer from 0 to ${max}`);
}
function checkOptionalText(name, value) {
  check(value === void 0 || isText(value), `${name} must be a string`);
}
function isText(value) {
  return typeof value === "string" && !/\p{Surrogate}/u.test(value);
}
function isDeeper(value, levels) {
  if (typeof value !== "object" || value === null) return false;
  return levels === 0 || Object.values(value).some((child) => isDeeper(child, levels - 1));
}

// src/requests.ts
var OUTSTANDING_MAX = 512;
var OUTSTANDING_BYTES_MAX = 2 * 1024 * 1024;
var INPUT_ACK_ID_BASE = 2 ** 52;
var RESTART_ID_GAP = 1e6;
var KEY_PREFIX2 = "request/";
var NEXT_ID_KEY = "nextId";
var STATE_KEY = "state";
var Requests = class {
  #journal;
  #owner;
  #limits;
  /** The requests that have a place, in sending order. */
  #outstanding = [];
  /** The requests that wait for a place. Each belongs to a call that has not returned. */
  #waiting = [];
  #capacityWaiters = [];
  /** The number and size of the outstanding requests that count against the limits. */
  #used = { count: 0, bytes: 0 };
  /** It is 0 until the store has been read. */
  #nextId = 0;
  #isAttached = false;
  #retryTimer;
  #retries = 0;
  #closedBy;
  constructor(journal, owner, limits) {
    this.#journal = journal;
    this.#owner = owner;
    this.#limits = limits;
  }
  get count() {
    return this.#outstanding.length;
  }
  /** Takes over the stored requests, and returns them. If there is a session, each may have been sent. */
  restore(stored, hasSession) {
    const restored = stored.list(KEY_PREFIX2).map(([id, record]) => {
      const bytes = this.#owner.measure(record.frame);
      return { ...record, id: Number(id), bytes, result: deferred(), phase: "ready", copies: hasSession ? 1 : 0, age: 0 };
    });
    for (const request of restored.sort((one, other) => one.id - other.id)) this.#place(request);
    const nextId = stored.get(NEXT_ID_KEY);
    this.#nextId = nextId === void 0 ? 1 : nextId + RESTART_ID_GAP;
    this.#admitWaiting();
    return restored;
  }
  /** Checks a request and queues it. Throws if it is invalid. Its result rejects if the gateway refuses it. */
  submit(frame, options = {}) {
    if (this.#closedBy) throw this.#closedBy;
    const bytes = this.check(frame);
    const state = copyJson(options.state);
    const request = { ...options, state, frame, id: 0, bytes, result: deferred(), phase: "waiting", copies: 0, age: 0 };
    if (request.isUrgent && this.#nextId > 0) this.#admit(request);
    else if (this.#waiting.push(request) === 1) this.#admitWaiting();
    return request;
  }
  /** Throws if a request is invalid, and otherwise returns its size in bytes. */
  check(frame) {
    validate(frame);
    const bytes = this.#owner.measure({ ...frame, ackId: Number.MAX_SAFE_INTEGER });
    check(bytes <= this.#limits.messageBytes, `the request has ${bytes} bytes, and may have ${this.#limits.messageBytes}`);
    return bytes;
  }
  /** Returns true if a request of this size would not have to wait. */
  hasCapacity(bytes) {
    return this.#waiting.length === 0 && this.#fits(bytes);
  }
  async capacity() {
    if (this.#closedBy) throw this.#closedBy;
    if (this.hasCapacity(1)) return;
    const waiter = deferred();
    this.#capacityWaiters.push(waiter);
    return waiter.promise;
  }
  /** Returns the outstanding requests that match. */
  filter(matches) {
    return this.#outstanding.filter(({ frame }) => matches(frame));
  }
  /** Starts sending, because the session has a socket. */
  attach() {
    this.#isAttached = true;
    this.#sendReady();
  }
  detach() {
    this.#isAttached = false;
    clearTimeout(this.#retryTimer);
    this.#retryTimer = void 0;
    for (const request of [...this.#outstanding]) {
      if (request.scope === "socket") this.fail(request, new SessionLostError());
      else if (request.phase !== "storing") request.phase = "ready";
    }
  }
  onAck(ackId2, response) {
    const request = this.#outstanding.find(({ frame, phase }) => frame.ackId === ackId2 && phase === "sent");
    if (!request) return;
    const name = response.error?.name;
    if (name === "TooManyRequests" || name === "InternalServerError" && request.frame.type !== "event") {
      if (name === "TooManyRequests") request.copies--;
      return this.retry(request);
    }
    const isDuplicate = name === "Duplicate" || name === "PayloadMismatch" && ackId2 >= INPUT_ACK_ID_BASE;
    this.finish(request, isDuplicate ? { ...response, error: void 0, duplicate: true } : response);
  }
  /** Sends a request again after a delay, in order with the others that were refused. */
  retry(request) {
    request.phase = "refused";
    this.#retryTimer ??= setTimeout(() => {
      this.#retryTimer = void 0;
      for (const one of this.#outstanding) if (one.phase === "refused") one.phase = "ready";
      this.#sendReady();
    }, backoff(this.#retries++));
  }
  /** Ends a request with the gateway's final response. */
  finish(request, response) {
    if (!this.#remove(request)) return;
    if (!this.#retryTimer && !request.isUrgent) this.#retries = 0;
    const { error: error2 } = response;
    if (error2) {
      request.result.reject(new RefusedError(error2.name, error2.message ?? "", response.position));
    } else {
      if (request.state !== void 0) this.#journal.set(STATE_KEY, request.state);
      request.onSuccess?.();
      request.result.resolve(response);
    }
    this.#owner.onOutcome(request, response);
    this.#admitWaiting();
  }
  /** Ends a request without a response, whether it is outstanding or waiting. */
  fail(request, error2) {
    if (!this.#remove(request)) this.#waiting = this.#waiting.filter((other) => other !== request);
    request.result.reject(error2);
    this.#admitWaiting();
  }
  /** Ends the outstanding and the waiting requests that match, and returns the outstanding ones. */
  failAll(matches, error2) {
    const [outstanding, waiting] = [this.#outstanding.filter(matches), this.#waiting.filter(matches)];
    this.#waiting = this.#waiting.filter((request) => !matches(request));
    for (const request of outstanding) this.#remove(request);
    for (const request of [...outstanding, ...waiting]) request.result.reject(error2);
    this.#admitWaiting();
    return outstanding;
  }
  /**
   * Fails the requests that may have taken effect in the lost session, and returns them. The others, and joins and leaves, which
   * are safe to repeat, go to the next session. Streams end with their session.
   */
  onSessionLost() {
    const isMembership = ({ frame }) => frame.type === "joinGroup" || frame.type === "leaveGroup";
    const isUnknown = (request) => request.copies > 0 && !isMembership(request);
    const isOver = (request) => isUnknown(request) || request.isRejoin || streamIdOf(request.frame) !== void 0;
    const failed = this.failAll(isOver, new SessionLostError());
    for (const request of [...this.#outstanding, ...this.#waiting]) {
      request.copies = 0;
      if (request.frame.type !== "transaction" || request.frame.sequenceId === void 0) continue;
      delete request.frame.sequenceId;
      if (request.phase === "waiting") continue;
      request.frame.ackId = request.id;
      this.#store(request);
    }
    return failed.filter((request) => isUnknown(request) && !request.scope);
  }
  /** See `ConnectionOwner.ageRequests`. An event waits for its handler, and so do the requests behind it. */
  age() {
    const oldest = { any: 0, prompt: 0 };
    let isBehindEvent = false;
    for (const request of this.#outstanding) {
      if (request.phase !== "sent") continue;
      isBehindEvent ||= request.frame.type === "event";
      request.age = isBehindEvent ? 0 : request.age + 1;
      oldest.any = isBehindEvent ? Infinity : Math.max(oldest.any, request.age);
      if (request.frame.type !== "invoke") oldest.prompt = Math.max(oldest.prompt, request.age);
    }
    return oldest;
  }
  /** Rejects all requests. With `keep`, they stay in the store for the next client. */
  close(error2, keep) {
    this.#closedBy = error2;
    clearTimeout(this.#retryTimer);
    for (const waiter of this.#capacityWaiters.splice(0)) waiter.reject(error2);
    if (keep) for (const request of this.#outstanding.splice(0)) request.result.reject(error2);
    this.failAll(() => true, error2);
  }
  #fits(bytes) {
    const { count, bytes: used } = this.#used;
    return this.#nextId > 0 && (count === 0 || count < this.#limits.outstanding && used + bytes <= OUTSTANDING_BYTES_MAX);
  }
  #admitWaiting() {
    while (this.#waiting[0] && this.#fits(this.#waiting[0].bytes)) this.#admit(this.#waiting.shift());
    if (this.hasCapacity(1)) for (const waiter of this.#capacityWaiters.splice(0)) waiter.resolve();
  }
  #admit(request) {
    const { frame } = request;
    const input = frame.type === "transaction" ? frame.sequenceId : void 0;
    request.id = this.#nextId++;
    request.phase = "storing";
    if (frame.type !== "invoke" && streamIdOf(frame) === void 0) frame.ackId = input === void 0 ? request.id : INPUT_ACK_ID_BASE + input;
    if (request.state !== void 0 && input === void 0) {
      this.#journal.set(STATE_KEY, request.state);
      request.state = void 0;
    }
    this.#journal.set(NEXT_ID_KEY, this.#nextId);
    this.#store(request);
    this.#place(request);
    request.onAdmit?.();
    this.#journal.flush().then(() => {
      request.phase = "ready";
      this.#sendReady();
    }, ignore);
  }
  #store({ id, frame, state, isUrgent, isRejoin, scope }) {
    if (!scope) this.#journal.set(KEY_PREFIX2 + id, { frame, state, isUrgent, isRejoin });
  }
  #place(request) {
    if (request.isRejoin) this.#outstanding.unshift(request);
    else this.#outstanding.push(request);
    this.#charge(request, 1);
  }
  #remove(request) {
    const index = this.#outstanding.indexOf(request);
    if (index < 0) return false;
    this.#outstanding.splice(index, 1);
    this.#charge(request, -1);
    if (!request.scope) this.#journal.set(KEY_PREFIX2 + request.id, void 0);
    return true;
  }
  #charge({ isUrgent, bytes }, sign) {
    if (isUrgent) return;
    this.#used.count += sign;
    this.#used.bytes += sign * bytes;
  }
  /** The gateway keeps a refused publish's place only for a few seconds, so later ones must not rely on that. */
  #sendReady() {
    let isBehindRefusal = false;
    for (const request of [...this.#outstanding]) {
      const isOrdered = !request.isUrgent && (request.frame.type === "sendToGroup" || request.frame.type === "transaction");
      isBehindRefusal ||= isOrdered && request.phase === "refused";
      if (this.#isAttached && request.phase === "ready" && !(isOrdered && isBehindRefusal)) this.#send(request);
    }
  }
  #send(request) {
    request.phase = "sent";
    request.age = 0;
    this.#owner.send(request.frame, request.copies++ > 0);
  }
};
function streamIdOf(frame) {
  if (frame.type === "sendToGroup") return frame.stream?.streamId;
  return "streamId" in frame ? frame.streamId : void 0;
}

// src/inbox.ts
var OUTBOX_MESSAGES_MAX = 3e4;
var OUTBOX_BYTES_MAX = 32 * 1024 * 1024;
var ACK_DELAY_MS = 25;
var WATERMARK_KEY = "watermark";
var ORPHANS_KEY = "orphans";
function isWatermark(value) {
  return typeof value === "string" && /.:\d+$/.test(value);
}
var Inbox = class {
  #journal;
  #owner;
  #entries = /* @__PURE__ */ new WeakMap();
  /** The messages that the application has not taken yet, including those of lost sessions. */
  #unread = new Queue();
  /** The current session's messages from the oldest unprocessed one on. */
  #window = [];
  #connectionId = "";
  /** The highest sequence ids that were received, processed, and stored as processed. */
  #ids = { received: 0, processed: 0, stored: 0 };
  /** The messages that are unread or in the window. */
  #backlog = { messages: 0, bytes: 0 };
  /** The number of unprocessed messages of lost sessions. */
  #orphans = 0;
  #hasWarned = false;
  #ackTimer;
  #hold;
  #isClosed = false;
  constructor(journal, owner) {
    this.#journal = journal;
    this.#owner = owner;
  }
  /** The highest sequence id that may be acknowledged. */
  get storedId() {
    return this.#ids.stored;
  }
  get receivedId() {
    return this.#ids.received;
  }
  /** Continues a stored session, after the later of the store's and the application's watermark. */
  restore(connectionId, stored, watermark) {
    const prefix = `${connectionId}:`;
    const sequenceIdOf = (text) => text?.startsWith(prefix) && Number(text.slice(prefix.length)) || 0;
    const id = Math.max(sequenceIdOf(stored.get(WATERMARK_KEY)), sequenceIdOf(watermark));
    this.#connectionId = connectionId;
    this.#ids = { received: id, processed: id, stored: id };
  }
  /** Gives out no message until `outcome` is known: a transaction from before the restart may still cover the first one. */
  holdUntil(outcome) {
    this.#hold = outcome.catch(ignore);
  }
  onSession(connectionId) {
    this.#connectionId = connectionId;
  }
  /**
   * Keeps the unread messages, which nobody else has any more. If they would fill an outbox, it drops them instead, so that
   * session after session can't exhaust the memory. Returns the number dropped.
   */
  onSessionLost() {
    for (const entry of this.#window.splice(0)) {
      entry.turn?.resolve();
      if (entry.isProcessed) this.#count(entry, -1);
      else this.#orphans++;
    }
    if (this.#orphans > 0) this.#journal.set(ORPHANS_KEY, true);
    this.#connectionId = "";
    this.#ids = { received: 0, processed: 0, stored: 0 };
    if (!this.#isAbove(1)) return 0;
    const dropped = this.#unread.clear();
    for (const message of dropped) void this.#markProcessed(this.#entries.get(message), void 0);
    return dropped.length;
  }
  isRedelivery({ sequenceId }) {
    return sequenceId <= this.#ids.received;
  }
  /** Queues a message for the application. */
  push(frame, bytes, fields) {
    const entry = this.#track(frame, bytes);
    const processed = ({ state } = {}) => {
      if (entry.isInTransaction) throw new TypeError("a transaction is acknowledging this message");
      return this.#markProcessed(entry, copyJson(state));
    };
    const message = { ...fields, sequenceId: entry.sequenceId, watermark: `${entry.connectionId}:${entry.sequenceId}`, processed };
    this.#entries.set(message, entry);
    this.#unread.push(message);
  }
  /** Accounts for a message that the client has handled itself. */
  skip(frame, bytes) {
    void this.#markProcessed(this.#track(frame, bytes), void 0);
  }
  /** Returns the next message, or `undefined` once the client has stopped or `signal` is aborted. */
  async take(signal) {
    for (; ; ) {
      const message = await this.#unread.take(signal);
      if (message) await this.#hold;
      if (!message || this.#isClosed) return void 0;
      if (signal.aborted) return void this.#unread.putBack(message);
      if (!this.#entries.get(message)?.isProcessed) return message;
    }
  }
  /** Reserves a message as the input of a transaction. */
  reserve(message) {
    const entry = this.#entries.get(message);
    if (!entry) throw new TypeError("the message is not from this client");
    if (entry.isProcessed || entry.isInTransaction) {
      throw new TypeError('the message is already processed; a transaction needs the option acknowledge: "processed"');
    }
    entry.isInTransaction = true;
    return entry;
  }
  /** Returns a promise if earlier messages are still unprocessed. */
  waitForTurn(entry) {
    if (!this.isCurrent(entry) || this.#window[0] === entry || this.#isClosed) return void 0;
    return (entry.turn ??= deferred()).promise;
  }
  /** Returns false if the entry's session was lost. */
  isCurrent(entry) {
    return entry.connectionId === this.#connectionId;
  }
  /** Records that a transaction has acknowledged this sequence id, whose message need not have arrived in this process. */
  onCommitted(sequenceId) {
    this.#ids.received = Math.max(this.#ids.received, sequenceId);
    for (const entry of this.#window) {
      if (entry.sequenceId > sequenceId) break;
      entry.isProcessed = true;
    }
    void this.#advance(sequenceId);
  }
  close() {
    this.#isClosed = true;
    clearTimeout(this.#ackTimer);
    for (const entry of this.#window) entry.turn?.resolve();
    this.#unread.clear();
    this.#unread.end();
  }
  #track({ sequenceId }, bytes) {
    const entry = { connectionId: this.#connectionId, sequenceId, bytes, isProcessed: false };
    this.#ids.received = sequenceId;
    this.#window.push(entry);
    this.#count(entry, 1);
    return entry;
  }
  #markProcessed(entry, state) {
    if (this.#isClosed) {
      const failure = deferred();
      failure.reject(new ClosedError("the client has stopped, so the message is not marked as processed"));
      return failure.promise;
    }
    if (entry.isProcessed) {
      if (state !== void 0) throw new TypeError('the message is already processed; a state needs the option acknowledge: "processed"');
      return this.#journal.flush();
    }
    entry.isProcessed = true;
    entry.state = state;
    if (this.isCurrent(entry)) return this.#advance(0);
    if (--this.#orphans === 0) this.#journal.set(ORPHANS_KEY, void 0);
    this.#release(entry);
    return this.#journal.flush();
  }
  /** Moves the watermark over the processed messages at the start of the window, and at least to `sequenceId`. */
  #advance(sequenceId) {
    while (this.#window[0]?.isProcessed) {
      const entry = this.#window.shift();
      sequenceId = Math.max(sequenceId, entry.sequenceId);
      this.#release(entry);
    }
    this.#window[0]?.turn?.resolve();
    const ids = this.#ids;
    if (sequenceId <= ids.processed) return this.#journal.flush();
    ids.processed = sequenceId;
    this.#journal.set(WATERMARK_KEY, `${this.#connectionId}:${sequenceId}`);
    const written = this.#journal.flush();
    written.then(() => {
      ids.stored = sequenceId;
      if (this.#isClosed) return;
      this.#ackTimer ??= setTimeout(() => {
        this.#ackTimer = void 0;
        this.#owner.acknowledge(this.#ids.stored);
      }, ACK_DELAY_MS);
    }, ignore);
    return written;
  }
  #release(entry) {
    if (entry.state !== void 0) this.#journal.set(STATE_KEY, entry.state);
    this.#count(entry, -1);
  }
  #count({ bytes }, sign) {
    this.#backlog.messages += sign;
    this.#backlog.bytes += sign * bytes;
    if (!this.#isAbove(1 / 4)) this.#hasWarned = false;
    if (this.#hasWarned || !this.#isAbove(1 / 2)) return;
    this.#hasWarned = true;
    this.#owner.onBacklog({ ...this.#backlog });
  }
  #isAbove(share) {
    return this.#backlog.messages >= share * OUTBOX_MESSAGES_MAX || this.#backlog.bytes >= share * OUTBOX_BYTES_MAX;
  }
};

// src/journal.ts
var Journal = class {
  #store;
  #onError;
  #changes = /* @__PURE__ */ new Map();
  /** The last write that was queued. */
  #tail = Promise.resolve();
  #isWriteQueued = false;
  #timer;
  #isOpen = false;
  #flushSoon = () => void this.flush();
  constructor(store, onError) {
    this.#store = store;
    this.#onError = onError;
  }
  /** Opens the store, and returns its decoded values. */
  async open() {
    try {
      const entries = await this.#store.open();
      this.#isOpen = true;
      globalThis.addEventListener?.("pagehide", this.#flushSoon);
      return new Stored(new Map([...entries].map(([key, text]) => [key, JSON.parse(text)])));
    } catch (cause) {
      if (cause instanceof SyntaxError) throw new StoreError("the store is damaged");
      throw cause instanceof StoreError ? cause : new StoreError(`the store can't be opened: ${cause}`, { cause });
    }
  }
  /** Sets a JSON value, or deletes it if it is `undefined`. It is written soon, also without a `flush`. */
  set(key, value) {
    if (!this.#isOpen) return;
    this.#changes.set(key, JSON.stringify(value));
    this.#timer ??= setTimeout(this.#flushSoon);
  }
  /** Resolves when all changes so far are stored. A failed write is repeated, so this rejects only after `close`. */
  flush() {
    clearTimeout(this.#timer);
    this.#timer = void 0;
    if (this.#changes.size > 0 && !this.#isWriteQueued) {
      this.#isWriteQueued = true;
      this.#tail = optional(this.#tail.then(() => this.#write()));
    }
    return this.#tail;
  }
  async close() {
    if (!this.#isOpen) return;
    this.#isOpen = false;
    globalThis.removeEventListener?.("pagehide", this.#flushSoon);
    await this.flush().finally(() => this.#store.close());
  }
  async #write() {
    this.#isWriteQueued = false;
    let batch = /* @__PURE__ */ new Map();
    for (let failures = 0; ; failures++) {
      batch = new Map([...batch, ...this.#changes]);
      this.#changes.clear();
      try {
        if (batch.size > 0) await this.#store.write(batch);
        return;
      } catch (cause) {
        const error2 = new StoreError(`the store can't be written: ${cause}`, { cause });
        if (!this.#isOpen) throw error2;
        this.#onError(error2);
      }
      await sleep(backoff(failures));
    }
  }
};
var Stored = class {
  #values;
  constructor(values) {
    this.#values = values;
  }
  get(key) {
    return this.#values.get(key);
  }
  /** Returns the values whose keys start with `prefix`, by the rest of the key. */
  list(prefix) {
    return [...this.#values].filter(([key]) => key.startsWith(prefix)).map(([key, value]) => [key.slice(prefix.length), value]);
  }
};

// src/presence.ts
var KEY_PREFIX3 = "watch/";
var DEPARTURES_MAX = 1e4;
var MemberList = class {
  suspended = false;
  #present = /* @__PURE__ */ new Map();
  #departed = /* @__PURE__ */ new Map();
  /** The `at` of the latest complete list. */
  #listAt = 0;
  get members() {
    return [...this.#present.values()].map(({ member }) => member);
  }
  /** Returns false if the message changed nothing. */
  apply(message) {
    switch (message.event) {
      case "suspended":
      case "resumed":
        this.suspended = message.event === "suspended";
        if (this.suspended) this.#present.clear();
        return true;
      case "present":
        if (message.at < this.#listAt) return false;
        this.suspended = false;
        this.#listAt = message.at;
        for (const changes of [this.#present, this.#departed]) {
          for (const [id, { at }] of changes) if (at <= message.at) changes.delete(id);
        }
        for (const member of message.members) this.#set(member, message.at, true);
        return true;
      case "joined":
      case "left":
        return message.at > this.#listAt && this.#set(message, message.at, message.event === "joined");
      default:
        return false;
    }
  }
  #set({ connectionId, userId }, at, isPresent) {
    if (at < ((this.#present.get(connectionId) ?? this.#departed.get(connectionId))?.at ?? 0)) return false;
    this.#present.delete(connectionId);
    this.#departed.delete(connectionId);
    if (isPresent) this.#present.set(connectionId, { at, member: { connectionId, userId: userId ?? void 0 } });
    else this.#departed.set(connectionId, { at });
    if (this.#departed.size > DEPARTURES_MAX) this.#departed.delete(this.#departed.keys().next().value);
    return true;
  }
};
var Watchers = class {
  #journal;
  #requests;
  /** By companion group. After a restart, a group has no watcher until the application asks again. */
  #watchers = /* @__PURE__ */ new Map();
  constructor(journal, requests) {
    this.#journal = journal;
    this.#requests = requests;
  }
  restore(stored) {
    for (const [group2] of stored.list(KEY_PREFIX3)) this.#watchers.set(group2, void 0);
  }
  has(group2) {
    return this.#watchers.has(group2);
  }
  async watch(group2, onChange) {
    if (this.#watchers.get(group2)) throw new TypeError(`${group2} is already being watched`);
    const request = (type) => this.#requests.submit({ type, group: group2 }).result.promise;
    const watcher = { list: new MemberList(), notify: () => onChange(presence) };
    const forget = () => {
      if (this.#watchers.get(group2)) return;
      this.#watchers.delete(group2);
      this.#journal.set(KEY_PREFIX3 + group2, void 0);
    };
    const presence = {
      get members() {
        return watcher.list.members;
      },
      get suspended() {
        return watcher.list.suspended;
      },
      close: async () => {
        if (this.#watchers.get(group2) !== watcher) return;
        this.#watchers.set(group2, void 0);
        await request("leaveGroup");
        forget();
      }
    };
    this.#watchers.set(group2, watcher);
    this.#journal.set(KEY_PREFIX3 + group2, true);
    try {
      await Promise.all([request("leaveGroup"), request("joinGroup")]);
    } catch (error2) {
      this.#watchers.set(group2, void 0);
      forget();
      throw error2;
    }
    return presence;
  }
  /** Returns false if the message is not from the companion group of a watched group. */
  onMessage({ group: group2, data: data2, dataType }) {
    if (group2 === void 0 || !this.has(group2)) return false;
    const watcher = this.#watchers.get(group2);
    if (dataType === "json" && watcher?.list.apply(data2)) watcher.notify();
    return true;
  }
  /** The next session gets new lists, whose offsets may be those of another log. */
  onSessionLost() {
    for (const watcher of this.#watchers.values()) {
      if (!watcher) continue;
      watcher.list = new MemberList();
      watcher.notify();
    }
  }
};

// src/store.ts
function applyChanges(entries, changes) {
  for (const [key, value] of changes) {
    if (typeof value === "string") entries.set(key, value);
    else entries.delete(key);
  }
}
function memoryStore() {
  const entries = /* @__PURE__ */ new Map();
  let isOpen = false;
  return {
    async open() {
      if (isOpen) throw new StoreLockedError("another client is using this store");
      isOpen = true;
      return entries;
    },
    write: async (changes) => applyChanges(entries, changes),
    close: async () => void (isOpen = false)
  };
}

// src/streams.ts
var KEY_PREFIX4 = "stream/";
var Streams = class {
  #journal;
  #requests;
  #send;
  #open = /* @__PURE__ */ new Map();
  constructor(journal, requests, send) {
    this.#journal = journal;
    this.#requests = requests;
    this.#send = send;
  }
  restore(stored) {
    return stored.list(KEY_PREFIX4).map(([id, stream]) => this.#writer(id, stream));
  }
  isOpen(id) {
    return this.#open.has(id);
  }
  async open(frame, id, state) {
    if (this.isOpen(id)) throw new RefusedError("BadRequest", "a stream with this id is open");
    const stream = { group: frame.group, nextPart: 1 };
    const { result } = this.#requests.submit(frame, { state, onAdmit: () => this.#journal.set(KEY_PREFIX4 + id, stream) });
    const writer = this.#writer(id, stream);
    await result.promise;
    return writer;
  }
  onFrame(frame) {
    const requests = this.#requests.filter((request) => streamIdOf(request) === frame.streamId);
    if (frame.type === "streamClosed") {
      const { error: error2 } = frame;
      if (!error2) for (const request of requests) this.#requests.finish(request, {});
      return this.#close(frame.streamId, error2 && new RefusedError(error2.name, error2.message ?? ""));
    }
    for (const request of requests) {
      const sent = request.frame;
      const number = sent.type === "streamData" ? sent.streamSequenceId : sent.type === "streamEnd" ? Infinity : 0;
      if (number < frame.expectedSequenceId) this.#requests.finish(request, {});
      else if (frame.type === "streamNack" && request.phase === "sent") this.#requests.retry(request);
    }
  }
  /** Ends all streams. With `keep`, they stay in the store for the next client. */
  closeAll(error2, keep = false) {
    for (const [id, closed] of this.#open) {
      if (keep) closed.reject(error2);
      else this.#close(id, error2);
    }
  }
  #close(id, error2) {
    const closed = this.#open.get(id);
    if (!closed) return;
    this.#open.delete(id);
    this.#journal.set(KEY_PREFIX4 + id, void 0);
    this.#requests.failAll(({ frame }) => streamIdOf(frame) === id, error2);
    if (error2) closed.reject(error2);
    else closed.resolve();
  }
  #writer(id, { group: group2, nextPart, isEnding }) {
    const closed = deferred();
    this.#open.set(id, closed);
    const isWritable = () => !isEnding && this.#open.get(id) === closed;
    const submit = (frame, after, state) => {
      const { result } = this.#requests.submit(frame, { state, onAdmit: () => this.#journal.set(KEY_PREFIX4 + id, after) });
      ({ nextPart, isEnding } = after);
      return result.promise;
    };
    const end = async (error2) => {
      if (isWritable()) submit({ type: "streamEnd", streamId: id, error: error2 }, { group: group2, nextPart, isEnding: true });
      await closed.promise;
    };
    const write2 = async (data2, state) => {
      if (!isWritable()) {
        await closed.promise;
        throw new ClosedError("the stream has ended");
      }
      let stored;
      try {
        const frame = { type: "streamData", streamId: id, streamSequenceId: nextPart, ...toContent(data2) };
        stored = submit(frame, { group: group2, nextPart: nextPart + 1 }, state);
      } catch (error2) {
        end({ message: "a part was invalid" }).catch(ignore);
        throw error2;
      }
      await stored;
    };
    return {
      id,
      group: group2,
      get nextPart() {
        return nextPart;
      },
      closed: closed.promise,
      write: (data2, { state } = {}) => optional(write2(data2, state)),
      keepAlive: () => void (isWritable() && this.#send({ type: "streamData", streamId: id })),
      end: () => end(),
      abort: ({ message, userErrorCode } = {}) => end({ message, userErrorCode }).catch((error2) => {
        if (error2.code !== "UserError") throw error2;
      })
    };
  }
};

// src/subscriptions.ts
var KEY_PREFIX5 = "lease/";
var RENEWALS_PER_LEASE = 3;
var Lease = class {
  job;
  /** Resolves when the job may be given out, unless its signal is aborted. */
  checked;
  #delivery;
  #requests;
  #onEnd;
  #abort = new AbortController();
  #timer;
  #renewUntil = 0;
  #isSettling = false;
  #hasEnded = false;
  constructor(envelope, delivery, recorded, requests, onEnd) {
    this.#delivery = delivery;
    this.#requests = requests;
    this.#onEnd = onEnd;
    this.checked = recorded.catch(ignore);
    const settle = async (outcome, delaySeconds) => {
      const { result } = requests.submit({ type: "settle", ...this.settlement(outcome, delaySeconds) }, { isUrgent: true });
      await this.settleBy(result.promise);
    };
    this.job = {
      ...envelope,
      subscription: delivery.subscription,
      attempt: delivery.attempt,
      // The last segment of a delivery id names the lease.
      key: delivery.id.slice(0, delivery.id.lastIndexOf(".")),
      signal: this.#abort.signal,
      complete: () => settle("complete"),
      abandon: ({ delaySeconds } = {}) => settle("abandon", delaySeconds),
      deadLetter: () => settle("deadLetter")
    };
  }
  settlement(outcome, delaySeconds) {
    return { subscription: this.#delivery.subscription, delivery: this.#delivery.id, outcome, delaySeconds };
  }
  /** Starts renewing. A delivery that is not fresh may have waited in the outbox for longer than its lease. */
  keep(isFresh, renewForSeconds) {
    this.#renewUntil = performance.now() + renewForSeconds * 1e3;
    if (isFresh) this.#schedule();
    else this.checked = Promise.all([this.checked, this.#renew()]);
  }
  /** Follows the request that settles this lease. Renewals go on meanwhile, because backpressure can hold up a transaction. */
  async settleBy(outcome) {
    this.#isSettling = true;
    try {
      await outcome;
    } catch (error2) {
      if (!this.#hasEnded && isStale(error2)) this.end(error2);
      throw error2;
    } finally {
      this.end();
    }
  }
  /** Stops renewing. With a reason, it also cancels the job. */
  end(reason) {
    this.#hasEnded = true;
    clearTimeout(this.#timer);
    this.#onEnd();
    if (reason) this.#abort.abort(reason);
  }
  #schedule() {
    if (this.#hasEnded) return;
    this.#timer = setTimeout(() => {
      if (performance.now() < this.#renewUntil) void this.#renew();
      else this.end(new RefusedError("Stale", "the job has run for longer than renewForSeconds"));
    }, this.#delivery.waitSeconds * 1e3 / RENEWALS_PER_LEASE);
  }
  async #renew() {
    while (!this.#hasEnded) {
      try {
        const frame = { type: "settle", ...this.settlement("renew") };
        const { duplicate } = await this.#requests.submit(frame, { isUrgent: true, scope: "process" }).result.promise;
        if (!duplicate) return this.#schedule();
      } catch (error2) {
        if (error2 instanceof SessionLostError) continue;
        if (!this.#isSettling) this.end(error2);
        return;
      }
    }
  }
};
function isStale(error2) {
  return error2 instanceof RefusedError && error2.code === "Stale";
}
var Subscriptions = class {
  #journal;
  #requests;
  #workers = /* @__PURE__ */ new Map();
  /** The leases that have not ended. The credit limits their number. */
  #leases = /* @__PURE__ */ new Set();
  #leaseOf = /* @__PURE__ */ new WeakMap();
  /** The deliveries that a resumed session brought before the application subscribed again. */
  #unclaimed = [];
  #isAttached = false;
  #isClosed = false;
  constructor(journal, requests) {
    this.#journal = journal;
    this.#requests = requests;
  }
  /**
   * Abandons the jobs that the previous client left, which would otherwise use up the credit until their leases run out. A
   * settlement that it has stored goes first, and this one is then refused.
   */
  restore(stored) {
    for (const [delivery, subscription2] of stored.list(KEY_PREFIX5)) {
      const { result } = this.#requests.submit({ type: "settle", subscription: subscription2, delivery, outcome: "abandon" }, { isUrgent: true, scope: "process" });
      void result.promise.catch(ignore).then(() => this.#forget(delivery));
    }
  }
  subscribe(name, { credit = 1, renewForSeconds = Infinity }) {
    if (this.#workers.has(name)) throw new TypeError(`this client is already subscribed to ${name}`);
    this.#requests.check({ type: "subscribe", subscription: name, credit });
    const ready = deferred();
    let failure;
    let closing;
    const request = (frame, onSuccess) => this.#requests.submit(frame, { isUrgent: true, scope: "socket", onSuccess }).result.promise;
    const worker = {
      renewForSeconds,
      jobs: new Queue(),
      isSubscribed: false,
      subscribe() {
        worker.isSubscribed = false;
        if (closing) return;
        const accepted = request({ type: "subscribe", subscription: name, credit }, () => worker.isSubscribed = true);
        accepted.then(() => ready.resolve(), (error2) => error2 instanceof RefusedError && worker.end(failure = error2));
      },
      end: (error2) => {
        if (this.#workers.get(name) === worker) this.#workers.delete(name);
        if (error2) ready.reject(error2);
        else ready.resolve();
        worker.jobs.end();
      }
    };
    const unsubscribe = async () => {
      if (this.#isAttached && this.#workers.get(name) === worker) await request({ type: "unsubscribe", subscription: name }).catch(ignore);
      worker.end();
    };
    const close = () => closing ??= unsubscribe();
    async function* jobs(signal) {
      let lease;
      try {
        while (lease = await worker.jobs.take(signal)) {
          await lease.checked;
          if (!lease.job.signal.aborted) yield lease.job;
        }
        if (failure) throw failure;
      } finally {
        lease?.end();
        await close();
        await Promise.allSettled(worker.jobs.clear().map(({ job }) => job.abandon({ delaySeconds: 0 })));
      }
    }
    this.#workers.set(name, worker);
    for (const lease of this.#unclaimed.splice(0)) this.#route(lease);
    if (this.#isAttached) worker.subscribe();
    return { ready: ready.promise, close, [Symbol.asyncIterator]: () => cancellable(jobs) };
  }
  /**
   * Takes a delivery, which the inbox already counts as processed. The job is given out once that is stored. So a job that
   * crashes its worker does not come back with the session, but as a new attempt, and in the end becomes a dead letter.
   */
  onDelivery(envelope, delivery) {
    this.#journal.set(KEY_PREFIX5 + delivery.id, delivery.subscription);
    const lease = new Lease(envelope, delivery, this.#journal.flush(), this.#requests, () => {
      if (this.#leases.delete(lease)) this.#forget(delivery.id);
    });
    this.#leases.add(lease);
    this.#leaseOf.set(lease.job, lease);
    this.#route(lease);
  }
  leaseOf(job) {
    const lease = this.#leaseOf.get(job);
    if (!lease) throw new TypeError("the job is not from this client");
    return lease;
  }
  /** Subscribes again, because a worker lasts only as long as its socket. */
  attach() {
    this.#isAttached = true;
    for (const worker of this.#workers.values()) worker.subscribe();
  }
  detach() {
    this.#isAttached = false;
    for (const worker of this.#workers.values()) worker.isSubscribed = false;
  }
  close(error2) {
    this.#isAttached = false;
    this.#isClosed = true;
    for (const worker of [...this.#workers.values()]) worker.end(error2);
    for (const lease of [...this.#leases]) lease.end(error2);
  }
  #forget(delivery) {
    if (!this.#isClosed) this.#journal.set(KEY_PREFIX5 + delivery, void 0);
  }
  #route(lease) {
    const worker = this.#workers.get(lease.job.subscription);
    if (!worker) return void this.#unclaimed.push(lease);
    lease.keep(worker.isSubscribed, worker.renewForSeconds);
    worker.jobs.push(lease);
  }
};

// src/client.ts
var SESSION_KEY = "session";
var RESUMES_PER_URL = 5;
var EVENT_NAMES = ["connected", "disconnected", "sessionLost", "rejoined", "backlog", "error", "frame"];
var OncewireClient = class {
  #settings;
  #listeners = /* @__PURE__ */ new Map();
  #journal;
  #connection;
  #requests;
  #inbox;
  #groups;
  #watchers;
  #streams;
  #subscriptions;
  /** Resolves when the store has been read. */
  #restored;
  /** Resolves when the first session has a socket, to whether it was resumed. */
  #started = deferred();
  #hasStarted = false;
  #stopped;
  #session;
  /** Set while a new session is being written to the store. */
  #sessionStored;
  /** Set until the application has been told of a new session. */
  #greeting;
  /** The endpoint in the latest result of `getUrl`. */
  #endpoint = "";
  /** True if the current attempt has called `getUrl`. */
  #isUrlFresh = false;
  /** Counts the sockets that have ended, so that a late callback can tell whether its socket is still the current one. */
  #socketCount = 0;
  #isAttached = false;
  /** The reason in the gateway's `disconnected` message. */
  #farewell = "";
  /** Throws a `TypeError` if an option is invalid. */
  constructor(options) {
    const settings = this.#settings = withDefaults(options);
    const journal = this.#journal = new Journal(settings.store, (error2) => this.#emit("error", error2));
    this.#connection = new Connection(
      {
        target: (failures) => this.#target(failures),
        onResumed: () => this.#attach(),
        onFrame: (frame, bytes) => this.#onFrame(frame, bytes),
        onSent: (frame, repeat) => this.#emit("frame", { direction: "sent", frame, repeat }),
        onEnd: (end) => this.#onSocketEnd(end),
        onError: (error2) => this.#emit("error", error2),
        ageRequests: () => this.#requests.age()
      },
      settings.responseTimeoutMs
    );
    const requests = this.#requests = new Requests(
      journal,
      {
        send: (frame, isRepeat) => this.#connection.send(frame, isRepeat),
        measure: (frame) => byteLength(CODECS[this.#session?.protocol ?? settings.protocol].encode(frame)),
        onOutcome: (request, response) => this.#onOutcome(request, response)
      },
      { outstanding: settings.maxOutstanding, messageBytes: settings.messageBytesMax }
    );
    this.#inbox = new Inbox(journal, {
      acknowledge: (sequenceId) => this.#acknowledge(sequenceId),
      onBacklog: (backlog) => this.#emit("backlog", backlog)
    });
    this.#groups = new Groups(journal, requests, (rejoined) => {
      if (rejoined.error || !this.#watchers.has(rejoined.group)) this.#emit("rejoined", rejoined);
    });
    this.#watchers = new Watchers(journal, requests);
    this.#streams = new Streams(journal, requests, (frame) => this.#sendOnce(frame));
    this.#subscriptions = new Subscriptions(journal, requests);
  }
  /** The session's id, also while it has no socket. */
  get connectionId() {
    return this.#session?.connectionId;
  }
  /** The number of requests that are stored or sent, and have no outcome. */
  get outstanding() {
    return this.#requests.count;
  }
  /** Adds a listener, and returns the function that removes it. Add listeners before `start`, which may emit events. */
  on(name, listener) {
    if (!EVENT_NAMES.includes(name)) throw new TypeError(`the events are ${EVENT_NAMES.join(", ")}; messages come from messages()`);
    const listeners = this.#listeners.get(name) ?? /* @__PURE__ */ new Set();
    this.#listeners.set(name, listeners.add(listener));
    return () => void listeners.delete(listener);
  }
  /**
   * Resumes the stored session or opens a new one. It keeps trying while the gateway is unreachable. It rejects with a
   * `StoreError`, a `HandshakeError`, a `TypeError` if `getUrl` or `watermark` returns something invalid, or a `ClosedError` if the
   * client is stopped first. A client can be started once.
   */
  async start() {
    if (this.#restored || this.#stopped) throw new ClosedError("a client can be started only once");
    try {
      const restoring = this.#restore();
      this.#restored = restoring.catch(ignore);
      const { state, pending, streams } = await restoring;
      if (!this.#stopped) this.#connection.start();
      const resumed = await this.#started.promise;
      return { resumed, state, pending, streams: streams.filter(({ id }) => this.#streams.isOpen(id)) };
    } catch (error2) {
      await this.suspend().catch(ignore);
      throw error2;
    }
  }
  /**
   * Stops the client, and leaves the session and the outstanding requests in the store. The next client must resume the session
   * within the gateway's `session_retention_seconds`.
   */
  suspend() {
    return this.#stop(true);
  }
  /** Stops the client and ends the session. Outstanding requests are rejected and forgotten, so wait for them first. */
  close() {
    return this.#stop(false);
  }
  /** Joins a group. `rewind` asks for earlier messages: a count (`"20"`), a time (`"15m"`) or a position. A member gets none. */
  async join(group2, { rewind } = {}) {
    const { position, rewound, complete } = await this.#request({ type: "joinGroup", group: group2, rewind });
    return { position, rewound, complete };
  }
  async leave(group2) {
    await this.#request({ type: "leaveGroup", group: group2 });
  }
  /** Publishes to a group, and resolves when the hub has stored the message. At `maxOutstanding`, it first waits for a place. */
  async publish(group2, data2, options = {}) {
    return publishResult(await this.#request(this.#publishFrame(group2, data2, options), { state: options.state }));
  }
  /** Like `publish`, but rejects with an `OutstandingLimitError` instead of waiting for a place. */
  async tryPublish(group2, data2, options = {}) {
    this.#checkRunning();
    const frame = this.#publishFrame(group2, data2, options);
    if (!this.#requests.hasCapacity(this.#requests.check(frame))) throw new OutstandingLimitError();
    return publishResult(await this.#request(frame, { state: options.state }));
  }
  /** Resolves when there is a place for a request. A producer that does not wait for each ack waits for this instead. */
  capacity() {
    return this.#requests.capacity();
  }
  /**
   * The messages, each once and in order, until the client stops. Several iterations share them. A call of `next()` takes a
   * message even if nobody waits for it any more, unless `return()` has ended the iteration.
   */
  messages() {
    return cancellable((signal) => this.#messages(signal));
  }
  /** Sends an event to the hub's event handler, and resolves when that has handled it. A reply arrives as a message. */
  async sendEvent(event, data2, options = {}) {
    const frame = { type: "event", event, ...content(data2, options.metadata) };
    return publishResult(await this.#request(frame, { state: options.state }));
  }
  /** Calls the hub's event handler, and returns its response. After the code `InternalServerError`, the same id may be tried again. */
  async invoke(event, data2, { id = randomId(), metadata: metadata2, signal, state } = {}) {
    this.#checkRunning();
    signal?.throwIfAborted();
    const request = this.#requests.submit({ type: "invoke", target: "event", event, invocationId: id, ...content(data2, metadata2) }, { state });
    const cancel = () => {
      if (request.copies > 0) this.#sendOnce({ type: "cancelInvocation", invocationId: id });
      this.#requests.fail(request, signal?.reason);
    };
    signal?.addEventListener("abort", cancel);
    return invokeResult(await request.result.promise.finally(() => signal?.removeEventListener("abort", cancel)));
  }
  /** Publishes messages, settles jobs and acknowledges an input in one step: all of it or nothing. */
  async transaction(build, { state } = {}) {
    const frame = { type: "transaction", messages: [], settle: [] };
    const leases = [];
    let message;
    const settle = (job, outcome, delaySeconds) => {
      const lease = this.#subscriptions.leaseOf(job);
      leases.push(lease);
      frame.settle.push(lease.settlement(outcome, delaySeconds));
    };
    const building = build({
      publish: (group2, data2, options = {}) => void frame.messages.push(publish(group2, data2, options)),
      processed(input2) {
        if (message) throw new TypeError("a transaction has at most one input");
        message = input2;
      },
      complete: (job) => settle(job, "complete"),
      abandon: (job, options) => settle(job, "abandon", options?.delaySeconds),
      deadLetter: (job) => settle(job, "deadLetter")
    });
    if (building instanceof Promise) await building;
    if (message && frame.messages.length + frame.settle.length === 0) {
      await message.processed({ state });
      return { duplicate: false };
    }
    const input = message && this.#inbox.reserve(message);
    try {
      const turn = input && this.#inbox.waitForTurn(input);
      if (turn) await turn;
      if (input && this.#inbox.isCurrent(input)) frame.sequenceId = input.sequenceId;
      const outcome = this.#request(frame, { state, isUrgent: leases.length > 0 });
      for (const lease of leases) lease.settleBy(outcome).catch(ignore);
      return publishResult(await outcome);
    } finally {
      if (input) input.isInTransaction = false;
      if (input && !this.#inbox.isCurrent(input)) void message?.processed();
    }
  }
  /** Starts a stream in a group, and resolves when the hub has stored the start. */
  async openStream(group2, options = {}) {
    this.#checkRunning();
    await this.#restored;
    const { id = randomId(), idleTimeoutMs, noEcho, ttlSeconds, metadata: metadata2, state } = options;
    const stream = { streamId: id, idleTimeoutMs };
    return this.#streams.open({ type: "sendToGroup", group: group2, noEcho, ttlSeconds, metadata: { ...metadata2 }, stream }, id, state);
  }
  /**
   * Follows the members of a group with presence, without joining it. `onChange` is called with the first list and after each
   * change. `suffix` is that of the hub's presence rule.
   */
  async watch(group2, onChange, { suffix = "!presence" } = {}) {
    this.#checkRunning();
    await this.#started.promise;
    return this.#watchers.watch(group2 + suffix, (presence) => this.#call(() => onChange?.(presence)));
  }
  /** Becomes a worker of a durable subscription. Each job's lease is renewed until the job is settled. */
  subscribe(name, options = {}) {
    this.#checkRunning();
    return this.#subscriptions.subscribe(name, options);
  }
  async *#messages(signal) {
    for (let message; message = await this.#inbox.take(signal); ) {
      if (this.#settings.acknowledge === "received") void message.processed();
      yield message;
    }
  }
  #checkRunning() {
    if (!this.#restored) throw new ClosedError("the client has not been started");
    if (this.#stopped) throw new ClosedError("the client has stopped");
  }
  #request(frame, options) {
    this.#checkRunning();
    return this.#requests.submit(frame, options).result.promise;
  }
  /** Sends a frame that is not worth repeating. */
  #sendOnce(frame) {
    if (this.#isAttached) this.#connection.send(frame);
  }
  #acknowledge(sequenceId) {
    if (sequenceId > 0) this.#sendOnce({ type: "sequenceAck", sequenceId });
  }
  #publishFrame(group2, data2, { id, ...options }) {
    if (id !== void 0) {
      const others = Object.entries(options.metadata ?? {}).filter(([key]) => !this.#isIdKey(key));
      options.metadata = Object.fromEntries([...others, [this.#settings.messageIdKey, id]]);
    }
    return { type: "sendToGroup", ...publish(group2, data2, options) };
  }
  #isIdKey(key) {
    return key.toLowerCase() === this.#settings.messageIdKey.toLowerCase();
  }
  async #restore() {
    const stored = await this.#journal.open();
    const watermark = await this.#settings.watermark?.();
    if (watermark && !isWatermark(watermark)) throw new TypeError("watermark must return a message's watermark, or nothing");
    this.#session = stored.get(SESSION_KEY);
    if (this.#session) this.#inbox.restore(this.#session.connectionId, stored, watermark);
    this.#watchers.restore(stored);
    const streams = this.#streams.restore(stored);
    const requests = this.#requests.restore(stored, this.#session !== void 0);
    this.#groups.restore(stored, requests);
    this.#subscriptions.restore(stored);
    if (stored.get(ORPHANS_KEY)) {
      if (this.#session && !this.#stopped) this.#groups.rejoin();
      this.#journal.set(ORPHANS_KEY, void 0);
    }
    const withInput = requests.find(({ frame }) => frame.type === "transaction" && frame.sequenceId !== void 0);
    if (withInput) this.#inbox.holdUntil(withInput.result.promise);
    const pending = requests.map(({ frame, result }) => ({
      ...this.#describe(frame),
      result: optional(result.promise.then((response) => ({ ...publishResult(response), ...invokeResult(response) })))
    }));
    return { state: stored.get(STATE_KEY), pending, streams };
  }
  #stop(keep) {
    const error2 = new ClosedError("the client has stopped");
    const stop = async () => {
      this.#started.reject(error2);
      if (!this.#hasStarted) await this.#restored;
      this.#acknowledge(this.#inbox.storedId);
      this.#isAttached = false;
      const disconnected = this.#connection.stop(keep ? CLOSE_TO_RESUME : CLOSE_NORMAL);
      this.#inbox.close();
      this.#subscriptions.close(error2);
      this.#requests.close(error2, keep);
      this.#streams.closeAll(error2, keep);
      if (!keep) {
        this.#groups.clear();
        this.#groups.onSessionLost(true);
        this.#journal.set(SESSION_KEY, this.#session = void 0);
      }
      await disconnected;
      await this.#journal.close();
    };
    return this.#stopped ??= stop();
  }
  #target(failures) {
    const session = this.#session;
    this.#isUrlFresh = !session || failures % RESUMES_PER_URL === RESUMES_PER_URL - 1;
    const url = session ? this.#resumeUrl(session) : this.#freshUrl().then(({ href }) => href);
    return { url, codec: CODECS[session?.protocol ?? this.#settings.protocol], isResume: session !== void 0 };
  }
  async #resumeUrl(session) {
    if (this.#isUrlFresh) {
      await this.#freshUrl();
      if (this.#session === session && session.endpoint !== this.#endpoint) {
        session.endpoint = this.#endpoint;
        this.#journal.set(SESSION_KEY, session);
      }
    }
    const url = new URL(session.endpoint);
    url.searchParams.set("awps_connection_id", session.connectionId);
    url.searchParams.set("awps_reconnection_token", session.reconnectionToken);
    url.searchParams.set("oncewire_sequence", String(this.#inbox.storedId));
    url.searchParams.set("oncewire_received", String(this.#inbox.receivedId));
    url.searchParams.set("oncewire_guard", "off");
    return url.href;
  }
  /** Asks the application for a URL, and remembers its endpoint. */
  async #freshUrl() {
    const text = await this.#settings.getUrl();
    if (!/^(ws|http)s?:/i.test(text) || !URL.canParse(text)) {
      const error2 = new TypeError("getUrl must return a client URL, such as ws://HOST/client/hubs/HUB?access_token=TOKEN");
      this.#started.reject(error2);
      throw error2;
    }
    const url = new URL(text.replace(/^http/i, "ws"));
    url.hash = "";
    url.searchParams.set("oncewire_order", "strict");
    const endpoint = new URL(url);
    for (const name of ["access_token", "oncewire_rewind"]) endpoint.searchParams.delete(name);
    this.#endpoint = endpoint.href;
    return url;
  }
  #onFrame(frame, bytes) {
    const repeat = frame.type === "message" && this.#inbox.isRedelivery(frame);
    this.#emit("frame", { direction: "received", frame: "reconnectionToken" in frame ? { ...frame, reconnectionToken: "" } : frame, repeat });
    if (this.#stopped) return;
    switch (frame.type) {
      case "message":
        return repeat ? void 0 : this.#onMessage(frame, bytes);
      case "ack":
        return this.#requests.onAck(frame.ackId, frame);
      case "invokeResponse":
        return this.#onInvokeResponse(frame.invocationId, frame);
      case "streamAck":
      case "streamNack":
      case "streamClosed":
        return this.#streams.onFrame(frame);
      case "system":
        if (frame.event === "connected") this.#onConnected(frame);
        if (frame.event === "disconnected") this.#farewell = frame.message ?? "";
    }
  }
  #onMessage(frame, bytes) {
    if (frame.delivery) {
      this.#inbox.skip(frame, bytes);
      this.#subscriptions.onDelivery(this.#envelope(frame), frame.delivery);
    } else if (this.#watchers.onMessage(frame) || !this.#groups.accept(frame)) {
      this.#inbox.skip(frame, bytes);
    } else {
      const { revision, stream } = frame;
      this.#inbox.push(frame, bytes, { ...this.#envelope(frame), revision, stream, position: this.#groups.positionOf(frame) });
    }
  }
  /** Each call with this id gets a response of its own. A mismatch is answered at once, so it belongs to a later call. */
  #onInvokeResponse(id, response) {
    const calls = this.#requests.filter((frame) => frame.type === "invoke" && frame.invocationId === id).filter(({ phase }) => phase === "sent");
    const differs = ({ frame }) => JSON.stringify(frame) !== JSON.stringify(calls[0]?.frame);
    const call = response.error?.name === "PayloadMismatch" && calls.find(differs) || calls[0];
    if (call) this.#requests.finish(call, response);
  }
  #onOutcome(request, response) {
    const { frame } = request;
    if (!response.error) {
      this.#groups.onPosition(response.position);
      if (frame.type === "transaction" && frame.sequenceId !== void 0) this.#inbox.onCommitted(frame.sequenceId);
    }
    this.#groups.onOutcome(request, response);
  }
  #onConnected({ connectionId, reconnectionToken, userId, position, rewound, complete }) {
    if (this.#session) return;
    this.#session = { connectionId, reconnectionToken, userId: userId || void 0, endpoint: this.#endpoint, protocol: this.#settings.protocol };
    this.#journal.set(SESSION_KEY, this.#session);
    this.#inbox.onSession(connectionId);
    this.#groups.onNewSession(position);
    if (this.#hasStarted) this.#groups.rejoin();
    else this.#groups.clear();
    this.#greeting = { position, rewound, complete };
    this.#sessionStored = this.#journal.flush();
    this.#attach();
  }
  /** Starts using a socket that has the session. A request may be sent only in a session that a restart would resume. */
  #attach() {
    const [socketCount, stored] = [this.#socketCount, this.#sessionStored];
    if (stored) {
      const retry = () => {
        if (this.#sessionStored === stored) this.#sessionStored = void 0;
        if (socketCount === this.#socketCount) this.#attach();
      };
      return void stored.then(retry, ignore);
    }
    if (this.#stopped || !this.#session) return;
    const { connectionId, userId } = this.#session;
    const event = { ...this.#greeting, connectionId, userId, resumed: !this.#greeting };
    this.#greeting = void 0;
    this.#isAttached = this.#hasStarted = true;
    this.#started.resolve(event.resumed);
    this.#subscriptions.attach();
    this.#emit("connected", event);
    this.#acknowledge(this.#inbox.storedId);
    this.#requests.attach();
  }
  #onSocketEnd({ code, reason, status }) {
    reason = this.#farewell || reason;
    this.#farewell = "";
    this.#socketCount++;
    this.#isAttached = false;
    this.#requests.detach();
    this.#subscriptions.detach();
    this.#emit("disconnected", { code, reason });
    if (this.#stopped) return;
    if (code === CLOSE_SESSION_ENDED && this.#session) this.#onSessionLost(this.#session, reason);
    const isFinal = this.#isUrlFresh && status !== void 0 && status >= 400 && status < 500 && status !== 408 && status !== 429;
    if (isFinal && this.#hasStarted) this.#emit("error", new HandshakeError(status, reason));
    else if (isFinal) this.#started.reject(new HandshakeError(status, reason));
    else if (!this.#hasStarted && this.#socketCount === 1 && code !== CLOSE_SESSION_ENDED && !this.#listeners.get("disconnected")?.size) {
      console.warn(`oncewire-client: can't connect, and keeps trying: ${reason || `close code ${code}`}`);
    }
  }
  #onSessionLost({ connectionId }, reason) {
    this.#journal.set(SESSION_KEY, this.#session = void 0);
    const unknown = this.#requests.onSessionLost().map(({ frame }) => this.#describe(frame));
    const dropped = this.#inbox.onSessionLost();
    const groups = this.#groups.names.filter((group2) => !this.#watchers.has(group2));
    this.#groups.onSessionLost(dropped > 0);
    this.#streams.closeAll(new SessionLostError());
    this.#watchers.onSessionLost();
    this.#emit("sessionLost", { connectionId, reason, unknown, groups, dropped });
  }
  #envelope(frame) {
    const { group: group2, fromUserId, metadata: metadata2 = {} } = frame;
    const id = Object.entries(metadata2).find(([key]) => this.#isIdKey(key))?.[1];
    return { group: group2, data: toPayload(frame), metadata: metadata2, id, fromUserId: fromUserId ?? void 0 };
  }
  #describe(frame) {
    const message = (content2) => {
      const { group: group2, data: data2, metadata: metadata2, id } = this.#envelope(content2);
      return { group: group2, data: data2, metadata: metadata2, id };
    };
    const streamId2 = streamIdOf(frame);
    if (streamId2 !== void 0) return { type: "stream", id: streamId2, data: frame.type === "streamData" ? toPayload(frame) : void 0 };
    switch (frame.type) {
      case "sendToGroup":
        return { type: "publish", ...message(frame) };
      case "transaction":
        return { type: "transaction", messages: frame.messages.map((item) => ({ type: "publish", ...message(item) })) };
      case "event":
        return { type: "event", event: frame.event, ...message(frame) };
      case "invoke":
        return { type: "invoke", event: frame.event, ...message(frame), id: frame.invocationId };
      case "joinGroup":
      case "leaveGroup":
        return { type: frame.type === "joinGroup" ? "join" : "leave", group: frame.group };
      default:
        return { type: "settle", id: "delivery" in frame ? frame.delivery : void 0 };
    }
  }
  #emit(name, event) {
    const listeners = this.#listeners.get(name);
    if (name === "error" && !listeners?.size) console.error("oncewire-client:", event);
    for (const listener of listeners ?? []) this.#call(() => listener(event), name === "error");
  }
  /** Calls the application. Its exception must not leave a frame half handled. */
  #call(callback, isErrorListener = false) {
    try {
      callback();
    } catch (error2) {
      if (isErrorListener) console.error("oncewire-client:", error2);
      else this.#emit("error", error2);
    }
  }
};
function withDefaults(options) {
  const {
    store = memoryStore(),
    acknowledge = "received",
    maxOutstanding = 100,
    protocol = "json",
    messageIdKey = "message-id",
    messageBytesMax = 1024 * 1024,
    responseTimeoutMs = 5e3
  } = options;
  const rules = [
    [typeof options.getUrl === "function", "getUrl must be a function"],
    [["received", "processed"].includes(acknowledge), 'acknowledge must be "received" or "processed"'],
    [!options.watermark || typeof options.watermark === "function", "watermark must be a function"],
    [!options.watermark || acknowledge === "processed", 'watermark needs acknowledge: "processed"'],
    [Number.isInteger(maxOutstanding) && maxOutstanding >= 1 && maxOutstanding <= OUTSTANDING_MAX, `maxOutstanding must be 1 to ${OUTSTANDING_MAX}`],
    [Object.hasOwn(CODECS, protocol), 'protocol must be "json" or "protobuf"'],
    [messageBytesMax > 0 && responseTimeoutMs > 0 && responseTimeoutMs < 2 ** 31, "messageBytesMax and responseTimeoutMs must be positive"]
  ];
  for (const [holds, rule] of rules) if (!holds) throw new TypeError(rule);
  return { ...options, store, acknowledge, maxOutstanding, protocol, messageIdKey, messageBytesMax, responseTimeoutMs };
}
function content(data2, metadata2) {
  return { ...toContent(data2), metadata: metadata2 ? { ...metadata2 } : void 0 };
}
function publish(group2, data2, { metadata: metadata2, noEcho, ttlSeconds }) {
  return { group: group2, ...content(data2, metadata2), noEcho, ttlSeconds };
}
function publishResult({ duplicate = false, position }) {
  return position === void 0 ? { duplicate } : { duplicate, position };
}
function invokeResult(response) {
  const { data: data2, metadata: metadata2 = {}, duplicate = false } = response;
  return { data: data2 === void 0 ? void 0 : toPayload(response), metadata: metadata2, duplicate };
}
function byteLength(encoded) {
  return (typeof encoded === "string" ? new TextEncoder().encode(encoded) : encoded).length;
}

// src/session_store.ts
var FROZEN_OWNER_MS = 3e4;
var openNames = /* @__PURE__ */ new Set();
function sessionStore(name) {
  const lockKey = `oncewire-client/${encodeURIComponent(name)}`;
  const prefix = `${lockKey}/`;
  const keys = () => Object.keys(sessionStorage).filter((key) => key.startsWith(prefix));
  let release;
  return {
    async open() {
      if (openNames.has(name)) throw new StoreLockedError(`another client of this page is using the store ${name}`);
      openNames.add(name);
      try {
        const inherited = sessionStorage.getItem(lockKey);
        release = inherited === null ? void 0 : await acquire(inherited);
        if (!release) {
          for (const key of keys()) sessionStorage.removeItem(key);
          const lockName = `oncewire-client/${randomId()}`;
          sessionStorage.setItem(lockKey, lockName);
          release = await acquire(lockName);
        }
        return new Map(keys().map((key) => [key.slice(prefix.length), sessionStorage.getItem(key)]));
      } catch (error2) {
        openNames.delete(name);
        throw error2;
      }
    },
    write: async (changes) => write(prefix, changes),
    async close() {
      release?.();
      openNames.delete(name);
    }
  };
}
function write(prefix, changes) {
  const before = new Map([...changes.keys()].map((key) => [key, sessionStorage.getItem(prefix + key) ?? void 0]));
  const apply = (values) => {
    for (const [key, value] of values) if (value === void 0) sessionStorage.removeItem(prefix + key);
    for (const [key, value] of values) if (value !== void 0) sessionStorage.setItem(prefix + key, value);
  };
  try {
    apply(changes);
  } catch (error2) {
    for (const key of changes.keys()) sessionStorage.removeItem(prefix + key);
    apply(before);
    throw error2;
  }
}
async function acquire(lockName) {
  if (!navigator.locks) return void 0;
  const channel = new BroadcastChannel(lockName);
  const granted = deferred();
  const released = deferred();
  const release = () => {
    channel.close();
    released.resolve();
  };
  const hold = () => {
    granted.resolve(true);
    return released.promise;
  };
  navigator.locks.request(lockName, hold).catch(() => granted.resolve(false));
  channel.onmessage = ({ data: data2 }) => data2 === "held" && granted.resolve(false);
  channel.postMessage("held?");
  const timer = setTimeout(() => granted.resolve(false), FROZEN_OWNER_MS);
  const isGranted = await granted.promise;
  clearTimeout(timer);
  if (!isGranted) return void release();
  channel.onmessage = ({ data: data2 }) => data2 === "held?" && channel.postMessage("held");
  channel.postMessage("held");
  return release;
}
export {
  ClosedError,
  HandshakeError,
  OncewireClient,
  OutstandingLimitError,
  RefusedError,
  SessionLostError,
  StoreError,
  StoreLockedError,
  memoryStore,
  sessionStore
};
