import Link from "next/link";

// Lets the test see the responses to the router's own requests.
const RECORDER = `{
  const original = fetch;
  window.responses = [];
  window.fetch = async (...request) => {
    const response = await original(...request);
    responses.push({ url: response.url, status: response.headers.get("cache-status") });
    return response;
  };
}`;

export default function Layout({ children }) {
  return (
    <html lang="en">
      <head>
        <link rel="icon" href="data:," />
        <script dangerouslySetInnerHTML={{ __html: RECORDER }} />
      </head>
      <body>
        <Link href="/">Home</Link> <Link href="/about">About</Link> <Link href="/account">Account</Link>
        <main>{children}</main>
      </body>
    </html>
  );
}
