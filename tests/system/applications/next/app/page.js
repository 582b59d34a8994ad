// Rendered by the build.
export default function Home() {
  return <h1>{crypto.randomUUID()}</h1>;
}
