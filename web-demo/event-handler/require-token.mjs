import { createHash, timingSafeEqual } from "node:crypto";

// Digests have equal lengths, which timingSafeEqual needs.
const digest = (text) => createHash("sha256").update(text).digest();

/** Returns middleware that refuses events without this `bearer_token`. */
export function requireToken(token) {
  if (!token) throw new Error("the handler's bearer_token is not set");
  const expected = digest(`Bearer ${token}`);
  return (request, response, next) => {
    // A validation request has no token, and carries no event.
    if (request.method === "OPTIONS") return next();
    const given = digest(request.get("authorization") ?? "");
    if (!timingSafeEqual(given, expected)) return response.sendStatus(401);
    next();
  };
}
