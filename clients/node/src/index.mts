// Both module systems share one copy of the code, so that `instanceof` works across them.
// Bundlers use `dist/module` for both, because an ES module bundle cannot call `require`.
export * from "./index.js";
