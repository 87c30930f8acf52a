/** The official client's classes, by version. On Node 20, npm picks 1.0.4 unless 1.1.0 is named. */
import { WebPubSubClient } from "@azure/web-pubsub-client";
import { WebPubSubClient as NewestClient } from "web-pubsub-client-1.1";

export const VERSIONS = { "1.0.4": WebPubSubClient, "1.1.0": NewestClient };
