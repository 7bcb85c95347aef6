import { useEffect, useState } from "react";
import deployment from "./deployment.js";

const GREETINGS = { en: "Welcome", ru: "Добро пожаловать" };

// Only the page `write` loads the highlighter, and only the page `ru` needs the Cyrillic font.
export default function App({ page }) {
  const [code, setCode] = useState("");
  useEffect(() => {
    if (page === "write") import("./highlighter.js").then(({ highlight }) => setCode(highlight("let answer = 42;")));
  }, [page]);
  return (
    <main>
      <h1>{GREETINGS[page] ?? GREETINGS.en}</h1>
      <pre dangerouslySetInnerHTML={{ __html: code }} />
      <footer>{deployment}</footer>
    </main>
  );
}
