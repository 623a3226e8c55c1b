-- Makes an importer the owner of a shard, and returns the position and database of each stream.
-- ARGV: owner, source, the owner that the importer has seen, number of streams, whether to flush;
-- then further fields of the marker.
local marker = KEYS[1]
local owner = redis.call('HGET', marker, 'owner') or ''
if owner ~= ARGV[1] and owner ~= ARGV[3] then
  return redis.error_reply('IMPORTLOST another importer has started')
end
if owner ~= ARGV[1] and ARGV[5] == 'flush' then
  redis.call('FLUSHALL')
end
redis.call('HSET', marker, 'owner', ARGV[1], 'source', ARGV[2], unpack(ARGV, 6))
local places = {}
for stream = 0, ARGV[4] - 1 do
  if owner ~= ARGV[1] then
    redis.call('HSET', marker, 'sequence:' .. stream, 0)
  end
  local place = redis.call('HMGET', marker, 'position:' .. stream, 'db:' .. stream)
  places[stream + 1] = {place[1] or '0', place[2] or '0'}
end
return places
