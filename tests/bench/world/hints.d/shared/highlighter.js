import highlighter from "highlight.js/lib/common";

export const highlight = (code) => highlighter.highlight(code, { language: "javascript" }).value;
