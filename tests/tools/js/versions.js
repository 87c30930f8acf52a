/** The official client's classes, by version. Tests that name no version use the latest. */
import { WebPubSubClient } from "@azure/web-pubsub-client";
import { WebPubSubClient as OlderClient } from "web-pubsub-client-1.0";

export const VERSIONS = { "1.0.4": OlderClient, "1.1.0": WebPubSubClient };
