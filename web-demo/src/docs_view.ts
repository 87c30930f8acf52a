/** Says where the documentation is, for a gateway that knows no URL of it. */
import { h } from "./dom.js";

/** What a visitor may want next, and its page. A test checks that each exists. */
const PAGES = [
  ["Find what you want to build", "docs/index.md"],
  ["Write a page without an SDK", "docs/tutorials/plain-page.md"],
  ["Use the TypeScript client", "docs/clients/oncewire-typescript.md"],
  ["Come from Azure Web PubSub", "docs/guides/from-azure.md"],
  ["See what is guaranteed", "docs/explanation/guarantees.md"],
  ["Deploy a gateway", "docs/operations/deploy.md"],
];

export class DocsView {
  readonly title = "Docs";
  readonly element = h(
    "div",
    { class: "docs" },
    h("h1", {}, "Documentation"),
    h(
      "p",
      {},
      "The documentation comes with Oncewire's source, as Markdown. With mdBook, ",
      h("code", {}, "mdbook serve docs --open"),
      " shows it as a site with search.",
    ),
    h("dl", { class: "panel" }, ...PAGES.flatMap(entry)),
  );

  show(): void {}
}

function entry([task, file]: string[]): HTMLElement[] {
  return [h("dt", {}, task), h("dd", {}, h("code", {}, file))];
}
