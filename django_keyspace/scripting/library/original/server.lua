-- Variables that files written for Tokyo Tyrant find.

local server = ...
local facts = server and server.ask("about") or {}

return {
  _version = facts.version or "",
  _pid = facts.process or 0,
  _sid = 0,
  _thnum = 1,
  _thid = server and server.thread or 0,
}
