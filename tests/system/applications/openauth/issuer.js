import { issuer } from "@openauthjs/openauth";
import { createClient } from "@openauthjs/openauth/client";
import { CodeProvider } from "@openauthjs/openauth/provider/code";
import { CloudflareStorage } from "@openauthjs/openauth/storage/cloudflare";
import { createSubjects } from "@openauthjs/openauth/subject";
import { CodeUI } from "@openauthjs/openauth/ui/code";
import { object, string } from "valibot";

const subjects = createSubjects({ user: object({ email: string() }) });
const sendCode = async ({ email }, code) => console.log(`The code of ${email} is ${code}.`);

export default {
  fetch(request, env, context) {
    const app = issuer({
      storage: CloudflareStorage({ namespace: env.AUTH }),
      subjects,
      providers: { code: CodeProvider(CodeUI({ sendCode })) },
      success: (response, { claims }) => response.subject("user", { email: claims.email }),
    });
    app.get("/me", async (c) => {
      const client = createClient({
        clientID: "shop",
        issuer: new URL(request.url).origin,
        fetch: async (url) => app.request(url),
      });
      const token = c.req.header("Authorization").replace("Bearer ", "");
      const { err, subject } = await client.verify(subjects, token);
      return err ? c.text("Unauthorized", 401) : c.json(subject.properties);
    });
    return app.fetch(request, env, context);
  },
};
