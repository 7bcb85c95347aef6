import { NextResponse } from "next/server";

export const config = { matcher: "/members" };

export default function requireSession(request) {
  if (!request.cookies.has("session")) return NextResponse.redirect(new URL("/", request.url));
}
