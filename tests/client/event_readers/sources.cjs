// Opens EventSources of one library, and prints each event that they report: its name and its data.
// The arguments are the library, the URL and the number of sources.

const [library, url, count] = process.argv.slice(2);
const NAMES = ["message", "put", "ready", "reset", "heartbeat", "end"];
const print = (name, data) => process.stdout.write(`${name} ${data}\n`);

function listen(source) {
  for (const name of NAMES) source.addEventListener(name, ({ data }) => print(name, data));
  source.onerror = () => source.readyState === 2 && print("closed", "{}");
}

const OPEN = {
  node: () => listen(new EventSource(url)),
  eventsource: () => listen(new (require("eventsource").EventSource)(url)),
  polyfill: () => listen(new (require("event-source-polyfill").EventSourcePolyfill)(url)),
  fetch: () => {
    globalThis.window = globalThis;
    require("@microsoft/fetch-event-source").fetchEventSource(url, {
      openWhenHidden: true,
      onmessage: ({ event, data }) => print(event, data),
      onclose: () => {
        throw new Error("connect again");
      },
    });
  },
};

for (let number = 0; number < Number(count); number++) OPEN[library]();
setInterval(() => {}, 60_000); // the timers of Node's own EventSource do not keep it running
