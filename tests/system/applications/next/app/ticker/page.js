// Rendered by the build, and again in the background when it is a second old.
export const revalidate = 1;

export default function Ticker() {
  return <h1>{crypto.randomUUID()}</h1>;
}
