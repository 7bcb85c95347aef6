"use client";

export { default } from "../../shared/App.jsx";
