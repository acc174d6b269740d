// Handlers for Restate that do the same work as those in `bench/restate`, for machines that lack those.
import * as restate from "@restatedev/restate-sdk";

const VALUE = "7".repeat(256);

const bench = restate.service({
  name: "bench",
  handlers: { nothing: async () => null },
});

const values = restate.object({
  name: "values",
  handlers: {
    update: async (ctx) => {
      await ctx.get("value");
      ctx.set("value", VALUE);
    },
    ten_writes: async (ctx) => {
      for (let key = 0; key < 10; key++) {
        ctx.set(`${key}`, VALUE);
      }
    },
    ten_reads_and_writes: async (ctx) => {
      for (let key = 0; key < 10; key++) {
        await ctx.get(`${key}`);
        ctx.set(`${key}`, VALUE);
      }
    },
  },
});

// Restate runs steps faster in a workflow than in a plain service.
const steps = restate.workflow({
  name: "steps",
  handlers: {
    run: async (ctx) => {
      for (let step = 0; step < 10; step++) {
        await ctx.run(`step ${step}`, () => step);
      }
    },
  },
});

await restate.serve({ services: [bench, values, steps], port: 9080 });
