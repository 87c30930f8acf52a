/** The framing of RFC 6455, without extensions, for both ends of a connection. Node.js has only a client. */

export const OPCODES = {
  continuation: 0,
  text: 1,
  binary: 2,
  close: 8,
  ping: 9,
  pong: 10,
};
const FINAL = 0x80;
const MASKED = 0x80;
/** What a close frame without a code stands for. */
const NO_CODE = 1005;

/** Returns one frame. A client's needs a mask, and one of zeros leaves the payload as it is. */
export function frameOf(
  opcode,
  payload,
  { isFromClient, isFinal = true } = {},
) {
  const { length } = payload;
  let size = Buffer.from([length]);
  if (length > 0xffff) {
    size = Buffer.alloc(9, 127);
    size.writeBigUInt64BE(BigInt(length), 1);
  } else if (length > 125) {
    size = Buffer.from([126, length >> 8, length & 0xff]);
  }
  if (isFromClient) size[0] |= MASKED;
  const mask = Buffer.alloc(isFromClient ? 4 : 0);
  const first = Buffer.from([isFinal ? FINAL | opcode : opcode]);
  return Buffer.concat([first, size, mask, payload]);
}

export function closePayloadOf(code) {
  return Buffer.from([code >> 8, code & 0xff]);
}

export function closeCodeOf(payload) {
  return payload.length < 2 ? NO_CODE : payload.readUInt16BE();
}

/** Calls `onMessage({ opcode, payload, raw })` for each control frame and each whole message. `raw` has its bytes as they came. */
export function readMessages(stream, onMessage) {
  let unread = Buffer.alloc(0);
  let fragments = [];

  function onFrame(frame) {
    if (frame.opcode >= OPCODES.close) return onMessage(frame);
    fragments.push(frame);
    if (!frame.isFinal) return;
    const message = {
      opcode: fragments[0].opcode,
      payload: Buffer.concat(fragments.map(({ payload }) => payload)),
      raw: Buffer.concat(fragments.map(({ raw }) => raw)),
    };
    fragments = [];
    onMessage(message);
  }

  stream.on("data", (chunk) => {
    unread = Buffer.concat([unread, chunk]);
    while (!stream.destroyed) {
      const frame = firstFrame(unread);
      if (!frame) return;
      unread = unread.subarray(frame.raw.length);
      onFrame(frame);
    }
  });
}

/** Returns the frame at the start of `buffer`, if it is complete. */
function firstFrame(buffer) {
  let length = buffer[1] & ~MASKED;
  const maskStart = { 126: 4, 127: 10 }[length] ?? 2;
  const isMasked = (buffer[1] & MASKED) !== 0;
  const start = maskStart + (isMasked ? 4 : 0);
  if (buffer.length < start) return undefined;
  if (maskStart === 4) length = buffer.readUInt16BE(2);
  if (maskStart === 10) length = Number(buffer.readBigUInt64BE(2));
  if (buffer.length < start + length) return undefined;

  const raw = buffer.subarray(0, start + length);
  let payload = raw.subarray(start);
  if (isMasked) {
    payload = payload.map((byte, index) => byte ^ raw[maskStart + (index % 4)]);
  }
  const isFinal = (raw[0] & FINAL) !== 0;
  return { opcode: raw[0] & 0x0f, isFinal, payload, raw };
}
