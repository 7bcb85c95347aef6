import { cookies } from "next/headers";

export default async function Account() {
  return <h1>{`Account of ${(await cookies()).get("user")?.value ?? "nobody"}`}</h1>;
}
