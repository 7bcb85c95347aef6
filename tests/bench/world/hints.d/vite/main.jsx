import { createRoot } from "react-dom/client";
import App from "../shared/App.jsx";
import "../shared/site.css";

createRoot(document.getElementById("root")).render(<App page={location.pathname.split("/")[1]} />);
