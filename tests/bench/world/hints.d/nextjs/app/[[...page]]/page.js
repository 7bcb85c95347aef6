import App from "../client.js";

export const generateStaticParams = () => [[], ["ru"], ["write"]].map((page) => ({ page }));

export default async function Page({ params }) {
  const { page } = await params;
  return <App page={page?.[0]} />;
}
