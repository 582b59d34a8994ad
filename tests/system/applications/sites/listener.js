import { getAssetFromKV, NotFoundError } from "@cloudflare/kv-asset-handler";

addEventListener("fetch", (event) => event.respondWith(respond(event)));

async function respond(event) {
  try {
    return await getAssetFromKV(event);
  } catch (error) {
    if (!(error instanceof NotFoundError)) throw error;
    await MISSING.put(new URL(event.request.url).pathname, "listener");
    return new Response("No such page", { status: 404 });
  }
}
