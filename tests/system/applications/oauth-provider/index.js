import { OAuthProvider } from "@cloudflare/workers-oauth-provider";
import { WorkerEntrypoint } from "cloudflare:workers";

class Api extends WorkerEntrypoint {
  fetch(request) {
    return Response.json({ user: this.ctx.props.user, url: request.url });
  }
}

// A real application would check a password here, and ask for consent.
async function authorize(request, { OAUTH_PROVIDER }) {
  const asked = await OAUTH_PROVIDER.parseAuthRequest(request);
  const user = (await request.formData()).get("user");
  const grant = { request: asked, userId: user, metadata: {}, scope: asked.scope, props: { user } };
  const { redirectTo } = await OAUTH_PROVIDER.completeAuthorization(grant);
  return Response.redirect(redirectTo);
}

export default new OAuthProvider({
  apiRoute: "/api",
  apiHandler: Api,
  defaultHandler: { fetch: authorize },
  authorizeEndpoint: "/authorize",
  tokenEndpoint: "/token",
  clientRegistrationEndpoint: "/register",
  resourceMetadata: {
    resource: "https://api.example.com/api",
    authorization_servers: ["https://api.example.com"],
  },
});
