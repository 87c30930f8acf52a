import { type Gateway, startGateway } from "oncewire";

await using gateway: Gateway = await startGateway({
  hubs: { chat: { anonymous: true } },
});
export const url: string = gateway.clientUrl({
  user: "ann",
  groups: ["lobby"],
});
await gateway.dropSocket({ user: "ann" });
// @ts-expect-error A filter is an object.
await gateway.loseNextAck("ann");
