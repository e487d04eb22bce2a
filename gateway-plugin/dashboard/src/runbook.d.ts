// The URL of the bundled runbook, which tools/runbook.mjs provides.
declare module 'virtual:runbook' {
  const url: string;
  export default url;
}
