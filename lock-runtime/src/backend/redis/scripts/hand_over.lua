-- Gives a lock from its holder to the next one, without it being free in between.
-- KEYS: the lock. ARGV: token of the holder, token of the next one, its ttl in ms, 1 if the connection takes turns, else 0.
-- Returns 1, or 0 if the key does not carry the holder's token.
--
-- A key that carries the token of the next one has it from an earlier sending of this request.
--
-- A connection that takes turns is told of the next change of each key that it reads, so here of its own. GETEX does not count as
-- reading, but as writing: so a server that is full lets the SET pass, which needs no more memory. Where GETEX is refused, GET
-- reads the key.
local token = ARGV[4] == '1' and redis.pcall('GETEX', KEYS[1])
if type(token) ~= 'string' then
  token = redis.call('GET', KEYS[1])
end
if token == ARGV[1] then
  redis.call('SET', KEYS[1], ARGV[2], 'PX', ARGV[3])
  return 1
end
return token == ARGV[2] and 1 or 0
