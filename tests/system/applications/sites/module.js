import { getAssetFromKV, NotFoundError } from "@cloudflare/kv-asset-handler";
import manifest from "__STATIC_CONTENT_MANIFEST";

export default {
  async fetch(request, env, context) {
    const event = { request, waitUntil: (promise) => context.waitUntil(promise) };
    const options = { ASSET_NAMESPACE: env.__STATIC_CONTENT, ASSET_MANIFEST: JSON.parse(manifest) };
    try {
      return await getAssetFromKV(event, options);
    } catch (error) {
      if (!(error instanceof NotFoundError)) throw error;
      await env.MISSING.put(new URL(request.url).pathname, "module");
      return new Response("No such page", { status: 404 });
    }
  },
};
