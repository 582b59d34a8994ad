// Rendered for the first visitor, and again after a day.
export const revalidate = 86400;
export const generateStaticParams = () => [];

export default function Article() {
  return <h1>{crypto.randomUUID()}</h1>;
}
