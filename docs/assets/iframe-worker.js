// Browsers start no Web Worker from a file:// URL, and the theme's search is one, so
// there its script runs in a hidden frame. The offline plugin downloads a polyfill for
// this unless a local one has "iframe-worker" in its name.
if (location.protocol === "file:") {
  window.Worker = class extends EventTarget {
    constructor(url) {
      super();
      const frame = document.createElement("iframe");
      frame.style.display = "none";
      frame.srcdoc = `<script src="${new URL(url, location.href)}"></script>`;
      this.scope = new Promise((resolve) => {
        frame.onload = () => {
          frame.contentWindow.postMessage = (data) =>
            this.dispatchEvent(new MessageEvent("message", { data }));
          resolve(frame.contentWindow);
        };
      });
      document.body.append(frame);
    }

    async postMessage(data) {
      const scope = await this.scope;
      const copy = scope.structuredClone(data);
      scope.dispatchEvent(new MessageEvent("message", { data: copy }));
    }
  };
}
