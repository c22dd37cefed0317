--[[
catalog/lib/declared_spec: adds the declared options to a spec line that has OPTION.UNDECLARED.

A *declaration* holds the options that a worker's code defines for a task name. Clients normally
read it from the catalog on shard 0. A task that is enqueued before its name is in the catalog gets
OPTION.UNDECLARED instead, and the options are added later.

For that purpose, each shard has HASH declaration:<name>. Each field name identifies a declaring
agent, as "<agent> <role>+<capability>+...". The value is "<stored_ms> <JSON>". The JSON contains:

  queue, role, capabilities  these options, encoded as in a task's record
  words                      the other options, each as {name, OPTION letter, encoded value}. An
                             empty value means the default
  too_late                   the names of options that normally take effect at enqueue, such as
                             unique

coordq/work/tasks/catalog/late_declarations.py builds the JSON. The *spec line* is the line of a
task's record that has its queue, name and options; see tasks/lib/record.
]]
--- @import get_option, with_option from tasks/lib/replace_spec

-- Returns whether the `separator`-delimited string `list` contains `item`.
local function has_item(list, separator, item)
  return string.find(separator .. list .. separator, separator .. item .. separator, 1, true) ~= nil
end

-- Splits "<role>+<capability>+..." into the role and the rest, which keeps its leading "+".
local function split_requirement(requirement)
  return string.match(requirement or '', '^([^+]*)(.*)$')
end

local function meets_requirement(abilities, requirement)
  local own_role, own_capabilities = split_requirement(abilities)
  local role, capabilities = split_requirement(requirement)
  for capability in string.gmatch(capabilities, '[^+]+') do
    if not has_item(own_capabilities, '+', capability) then return false end
  end
  return role == '' or role == own_role
end

-- Returns the options that each agent has declared for a task name, newest first.
local function read_declarations(name)
  local fields = redis.pcall('HGETALL', KEYS[1] .. 'declaration:' .. name)
  local declarations = {}
  for i = 1, #fields, 2 do
    local stored_ms, json = string.match(fields[i + 1], '^(%d+) ({.*)$')
    local is_json, declaration = pcall(cjson.decode, json or '')
    if is_json then
      declaration.stored_ms = tonumber(stored_ms)
      -- A task that is assigned to one agent requires the capability "only-for:<agent>". Add that
      -- capability, so that the agent's declaration matches such tasks.
      local agent = string.match(fields[i], '^[^ ]*')
      declaration.abilities = string.match(fields[i], '[^ ]*$') .. '+only-for:' .. agent
      declarations[#declarations + 1] = declaration
    end
  end
  table.sort(declarations, function(a, b)
    return a.stored_ms > b.stored_ms
  end)
  return declarations
end

-- Returns the newest declaration whose agent has the role and capabilities in `requirement`, or
-- nil. A declaration for `given_queue` is preferred over newer declarations for other queues.
local function choose_declaration(declarations, requirement, given_queue)
  local latest
  for _, declaration in ipairs(declarations) do
    if meets_requirement(declaration.abilities, requirement) then
      if (declaration.queue or 'default') == given_queue then return declaration end
      latest = latest or declaration
    end
  end
  return latest
end

-- Merges two percent-encoded JSON objects by replacing "}{" with a comma. Later keys win.
local function join_headers(first, second)
  if second == '%7B%7D' then return first end
  return string.sub(first, 1, -4) .. '%2C' .. string.sub(second, 4)
end

-- Returns an option's new value, which normally is the declared value. There are two exceptions.
-- Declared headers are merged with the task's headers. Declared limits are added to the existing
-- limits if the task has a unique key, which may rely on a limit (see tasks/lib/supersede).
local function merge_value(options, letter, declared)
  local existing = get_option(options, letter)
  local is_limit_of_key = letter == OPTION.LIMITS and get_option(options, OPTION.UNIQUE)
  if not existing or not (is_limit_of_key or letter == OPTION.HEADERS) then return declared end
  if declared == '' then return existing end
  if is_limit_of_key then return declared .. ',' .. existing end
  local own = get_option(options, OPTION.OWN_HEADERS)
  if own then return join_headers(join_headers(existing, declared), own) end
  return join_headers(declared, existing)
end

-- Returns whether the declaration affects the task's unique key or delay. Only a worker can apply
-- those options; see catalog/lib/take_declared_key.
local function needs_worker(declared, is_given, old_options, new_options)
  -- Tasks created by a schedule take no declared unique key or delay.
  if get_option(old_options, OPTION.SCHEDULE) then return false end
  for _, option_name in ipairs(declared.too_late or {}) do
    if not is_given(option_name) then return true end
  end
  local has_new_tenant = get_option(old_options, OPTION.TENANT)
    ~= get_option(new_options, OPTION.TENANT)
  return has_new_tenant and get_option(old_options, OPTION.UNIQUE) ~= nil
end

-- Returns the declared options that apply to a flow's map node, which creates a task for each item
-- of a list. The node takes only the queue, priority and tenant declared for those tasks.
local function part_for_map(declared)
  local words = {}
  for _, word in ipairs(declared.words or {}) do
    if word[2] == OPTION.PRIORITY or word[2] == OPTION.TENANT then words[#words + 1] = word end
  end
  return { queue = declared.queue, words = words }
end

-- Returns the declaration that applies to a task with these options, or nil.
local function declaration_for(options, declarations, given_queue)
  local mapped_route = get_option(options, OPTION.MAPPED_ROUTE)
  if not mapped_route then
    return choose_declaration(declarations, get_option(options, OPTION.REQUIREMENT), given_queue)
  end
  local mapped = choose_declaration(declarations, string.match(mapped_route, '@(.*)'), given_queue)
  return mapped and part_for_map(mapped)
end

local function merge_requirement(requirement, declared, is_given)
  local role, capabilities = split_requirement(requirement)
  if not is_given('role') then role = declared.role or role end
  if declared.capabilities and not is_given('capabilities') then
    local assignee = string.match(capabilities, '%+only%-for:.*') or ''
    capabilities = declared.capabilities .. assignee
  end
  return role .. capabilities
end

local function rewrite_spec(spec, declarations)
  local queue, name, options = string.match(spec, '^([^ ]+) ([^ ]+)(.*)$')
  local given_names = get_option(options, OPTION.UNDECLARED)
  local function is_given(option_name)
    return has_item(given_names, ',', option_name)
  end
  local declared = declaration_for(options, declarations, is_given('queue') and queue)
  if not declared then return nil end

  if not is_given('queue') then queue = declared.queue or queue end
  local requirement = merge_requirement(get_option(options, OPTION.REQUIREMENT), declared, is_given)
  options = with_option(options, OPTION.UNDECLARED, '')
  options = with_option(options, OPTION.MAPPED_ROUTE, '')
  options = with_option(options, OPTION.REQUIREMENT, requirement)
  for _, word in ipairs(declared.words or {}) do
    local option_name, letter, value = unpack(word)
    if letter == OPTION.HEADERS or not is_given(option_name) then
      options = with_option(options, letter, merge_value(options, letter, value))
    end
  end
  options = with_option(options, OPTION.OWN_HEADERS, '')
  if needs_worker(declared, is_given, spec, options) then
    options = with_option(options, OPTION.PARTLY_DECLARED, given_names)
  end
  return queue .. ' ' .. name .. options
end

-- Returns `spec` (a task's queue, name and options) with the declared options applied, or nil if no
-- declaration matches.
local function declared_spec(spec, declarations)
  -- A corrupt declaration must not abort the script, which would affect the rest of the batch.
  local is_readable, new_spec = pcall(rewrite_spec, spec, declarations)
  if is_readable then return new_spec end
end

return { read_declarations = read_declarations, declared_spec = declared_spec }
