import { draftMode } from "next/headers";

export default async function About() {
  return <h1>{(await draftMode()).isEnabled ? "The draft text" : "The published text"}</h1>;
}
