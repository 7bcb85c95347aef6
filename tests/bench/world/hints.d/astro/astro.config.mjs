import react from "@astrojs/react";

export default { integrations: [react()], outDir: "out" };
