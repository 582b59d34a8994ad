// Translations: the key is language/name, such as de-at/greeting. The last choice is English.
//
//   GET /greeting      with Accept-Language: de-AT,de;q=0.9      Guten Tag

const KEY_BYTES_MAX = 512; // a longer key is an error
const KEYS_MAX = 100; // of one call

export default {
  async fetch(request, env) {
    const name = decoded(new URL(request.url).pathname.slice(1));
    const languages = wanted(request.headers.get("Accept-Language") ?? "");
    const keys = languages
      .map((language) => `${language}/${name}`)
      .filter((key) => new TextEncoder().encode(key).length <= KEY_BYTES_MAX);
    const found = keys.length ? await env.TEXTS.get(keys) : new Map();
    for (const language of languages) {
      const text = found.get(`${language}/${name}`);
      if (text != null) {
        const headers = { "Content-Language": language, Vary: "Accept-Language" };
        return new Response(text, { headers });
      }
    }
    return new Response(`unknown text: ${name}`, { status: 404 });
  },
};

// "de-AT,fr;q=0.8" becomes ["de-at", "de", "fr", "en"].
function wanted(header) {
  const weighed = header.split(",").map((part) => {
    const [language, ...parameters] = part.toLowerCase().replace(/\s/g, "").split(";");
    const quality = parameters.find((parameter) => parameter.startsWith("q="));
    return { language, quality: quality ? Number(quality.slice(2)) : 1 };
  });
  weighed.sort((left, right) => right.quality - left.quality);
  const languages = weighed.filter(
    ({ language, quality }) => /^[a-z0-9-]+$/.test(language) && quality > 0,
  );
  const withGeneral = languages.flatMap(({ language }) => [language, language.split("-")[0]]);
  return [...new Set([...withGeneral.slice(0, KEYS_MAX - 1), "en"])];
}

// Returns the path unchanged if it is not valid percent-encoding.
function decoded(path) {
  try {
    return decodeURIComponent(path);
  } catch {
    return path;
  }
}
