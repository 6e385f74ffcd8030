"""Renamed methods, fields and attributes, by current module and class."""

MEMBERS: dict[str, dict[str, dict[str, str]]] = {
    "jaxlab._legacy.data": {"Split": {"side": "assign"}},
    "jaxlab._legacy.exits": {
        "ExitTracker": {
            "alive": "mask_first_exits",
            "hopeless": "find_non_retryable",
            "launched": "launched_at",
        },
    },
    "jaxlab._legacy.shutdown": {
        "GracefulStop": {"resume": "clear", "turn": "poll", "want": "request"},
        "StopRequest": {"ended": "exited", "until": "deadline", "why": "reason"},
    },
    "jaxlab._legacy.supervisor": {
        "DebuggerTracker": {
            "found": "record_pause",
            "left_out": "discount_pause",
            "there": "is_active",
        },
        "HardwareHistory": {
            "amended": "evict_broken_slots",
            "broken": "broken_slots",
            "explained": "annotate_diagnosis",
            "take": "record",
        },
        "ProfileRequests": {
            "answered": "poll",
            "ask": "request",
            "awaited": "is_pending",
            "early": "pop_early_result",
            "forget": "expire",
            "learn": "request_baseline",
            "look_early": "request_early",
            "rest": "cooldown_until",
        },
        "RootCauseAnalyzer": {
            "answer": "serve_dump_request",
            "crash": "analyze_crash",
            "explain": "analyze",
        },
        "StarvationTracker": {"take": "update"},
        "UninstrumentedDetector": {"look": "poll", "pace": "starvation"},
    },
    "jaxlab.checkpoint.replication": {
        "WritePlan": {
            "alone": "num_unreplicated",
            "copies": "received",
            "moved": "sent_leaves",
        }
    },
    "jaxlab.checkpoint.shards": {"StoredShard": {"begin": "data_offset"}},
    "jaxlab.checkpoint.snapshot": {"Snapshots": {"leads": "is_leader"}},
    "jaxlab.config": {"Parallel": {"chosen": "resolve"}},
    "jaxlab.health.detectors.silent_corruption": {
        "ReplicaComparator": {"judged": "find_mismatch", "prints": "hash_shards"}
    },
    "jaxlab.health.supervisor.uninstrumented": {
        "StackLocation": {"signs": "stats", "waits": "in_jax"},
        "StatsSample": {"at": "time", "signs": "stats"},
    },
    "jaxlab.health.supervisor.diagnostics.log_errors": {
        "LogTail": {"certain": "is_fatal"}
    },
    "jaxlab.health.supervisor.diagnostics.process_stats": {
        "ProcessStats": {
            "ran": "cpu_time",
            "waited": "runqueue_wait",
            "written": "log_bytes",
        }
    },
    "jaxlab.health.supervisor.diagnostics.stack_report": {
        "RankDiagnostics": {"signs": "stats", "words": "log_tail"}
    },
    "jaxlab.health.hardware.counters": {
        "Counter": {"what": "owner"},
        "Rule": {"least": "min_increase"},
    },
    "jaxlab.health.hardware.kernel_log": {
        "KernelLog": {"unread": "read_error", "why": "open_error"}
    },
    "jaxlab.health.hardware.listener": {"Listener": {"news": "poll"}},
    "jaxlab.health.hardware.nvml": {
        "GpuMonitor": {"news": "poll", "places": "indices"},
        "Rule": {"least": "min_increase"},
    },
    "jaxlab.health.supervisor.node.agent": {
        "Worker": {
            "asked": "stop_request_age",
            "code": "exit_code",
            "end": "terminate",
            "ending": "terminating",
            "ends": "pidfd",
            "late": "is_lagging",
            "row": "entry",
            "told": "num_samples",
            "unwatch": "close_pidfd",
            "usual": "step_time",
            "writing": "log_thread",
        }
    },
    "jaxlab.experimental.clos_simulator": {
        "Paths": {"arrives": "target_port", "leaves": "source_port"}
    },
    "jaxlab.health.protocol": {
        "AgentInfo": {"heard": "last_seen", "probe": "probe_port"}
    },
    "jaxlab.health.measurement.on_demand": {
        "OnDemandProfiler": {"around": "around_step"}
    },
    "jaxlab.health.measurement.recorder": {
        "Recorder": {"tell_collections": "record_gc_pauses"}
    },
    "jaxlab.health.supervisor.hardware_history": {
        "EventRecord": {"last": "time", "told": "host_event"},
        "HostEvent": {"fact": "event", "places": "affected_slots"},
    },
    "jaxlab.health.supervisor.membership": {
        "Roster": {
            "answers": "responses",
            "asked": "stopping_ranks",
            "board": "job_status",
            "bye": "dismiss_agents",
            "codes": "exit_codes",
            "end": "terminate_workers",
            "gather": "wait_for_agents",
            "logs": "samples",
            "probe": "probe_links",
            "request": "request_profile",
            "rows": "rank_states",
            "silent": "check_liveness",
            "stop": "kill_workers",
            "tell": "collect_diagnostics",
            "until": "receive_until",
            "words": "host_events",
        },
    },
    "jaxlab.health.supervisor.profile_requests": {
        "PendingRequest": {"number": "id", "until": "deadline"}
    },
    "jaxlab.health.supervisor.reporting.event_log": {
        "EventLog": {
            "event": "record",
            "keep": "write_json",
            "matrix": "write_delays",
            "status": "write_status",
            "window": "write_metrics",
        },
        "Goodput": {
            "advanced": "add_steps",
            "began": "started_at",
            "share": "fraction",
        },
    },
    "jaxlab.health.worker": {
        "Monitor": {"corrupt": "report_corruption", "smaller": "fallback_sizes"}
    },
    "jaxlab.inference.generation": {
        "TextGenerator": {"begin": "encode_prompt", "write": "generate"}
    },
    "jaxlab.islands.config": {
        "Island": {"called": "resolved_name", "outer": "outer_kwargs"}
    },
    "jaxlab.islands.membership.leases": {
        "ObservedLease": {"lives": "is_alive", "quiet": "age"}
    },
    "jaxlab.islands.rounds.member": {
        "Member": {"after": "sync", "joined": "initial_state", "turn": "data_offset"}
    },
    "jaxlab.islands.rounds.runner": {
        "ExchangeStats": {"apart": "distance"},
        "FragmentState": {
            "needs": "transfer_seconds",
            "swap": "pending",
            "wanted": "is_due",
        },
        "PendingExchange": {"began": "offer_time", "made": "offer_step"},
        "Runner": {"after": "advance", "figures": "stats"},
    },
    "jaxlab.islands.transport.chunking": {
        "Buffers": {"part": "read_chunk", "parts": "num_chunks", "put": "write_chunk"},
        "Download": {
            "began": "started_at",
            "due": "next_requests",
            "into": "buffers",
            "last": "last_activity",
            "take": "add_chunk",
            "whole": "is_complete",
        },
    },
    "jaxlab.islands.transport.exchange": {
        "Transfer": {
            "asked": "early_requests",
            "begin": "start",
            "fits": "matches_layout",
            "given": "outgoing",
            "pull": "download",
            "received": "partner_message",
        }
    },
    "jaxlab.islands.transport.io_thread": {
        "IOThread": {"figures": "stats", "meet": "update_peers"}
    },
    "jaxlab.islands.transport.matchmaking": {
        "Offer": {
            "ended": "is_finished",
            "heard": "last_received",
            "opened": "opened_at",
            "other": "partner_number",
            "pledge": "commit_deadline",
            "said": "last_sent",
            "until": "deadline",
            "whole": "downloaded",
        },
        "State": {
            "met": "last_paired",
            "offered": "last_offered",
            "others": "peer_offers",
        },
    },
    "jaxlab.islands.transport.relay": {"Transport": {"reach": "set_peers"}},
    "jaxlab.islands.transport.state_transfer": {
        "CachedState": {"made": "created_at", "used": "last_used"},
        "StateReceiver": {"heard": "handle_packet"},
        "StateSender": {"fetched": "handle_fetch", "part": "read_chunk"},
    },
    "jaxlab.models.hf.weight_map": {
        "TensorMapping": {"flip": "transposed", "more": "offset"}
    },
    "jaxlab.models.vlm.hf_config": {"VLMArchitecture": {"usual": "defaults"}},
    "jaxlab.overlap.analysis.hlo": {
        "Instruction": {"given": "arguments"},
        "Module": {"inside": "walk"},
    },
    "jaxlab.overlap.analysis.hlo_traffic": {"CollectivePart": {"made": "instruction"}},
    "jaxlab.overlap.analysis.schedule": {
        "Report": {
            "all_covered": "all_overlapped",
            "n_covered": "n_overlapped",
            "uncovered": "exposed",
            "uncovered_seconds": "exposed_seconds",
        },
        "Transfer": {"uncovered_seconds": "exposed_seconds"},
    },
    "jaxlab.overlap.collective_matmul.pallas_kernels": {
        "Plan": {
            "fitted": "fit_tiles",
            "neighbour": "neighbor",
            "place": "axis_index",
            "result": "out_dtype",
        }
    },
    "jaxlab.overlap.collective_matmul.permute": {
        "Ring": {
            "accumulate": "accum_dtype",
            "block": "get_chunk",
            "blocks": "empty_outputs",
            "both_ways": "bidirectional",
            "dot_rows": "weight_grad",
            "lanes": "num_chunks",
            "pass_on": "permute_chunks",
            "put": "put_chunk",
            "room": "allocate",
            "ways": "num_directions",
        }
    },
    "jaxlab.overlap.rewriting.blockwise_matching": {
        "BlockwiseMatch": {
            "cut": "factor",
            "given": "inputs",
            "keep": "keep_gathered",
            "products": "matmuls",
        },
        "Step": {"places": "row_dims"},
    },
    "jaxlab.overlap.rewriting.blockwise_ring": {
        "BlockFn": {
            "blocks": "slice_inputs",
            "places": "row_dims",
            "shared": "shared_inputs",
        }
    },
    "jaxlab.overlap.rewriting.epilogue": {
        "Epilogue": {"needs": "inputs"},
        "RowBroadcast": {"product": "matmul", "small": "source"},
    },
    "jaxlab.overlap.rewriting.graph": {
        "Graph": {
            "made_by": "producer",
            "reaches": "depends_on",
            "results": "outputs",
            "taken_by": "consumers",
        }
    },
    "jaxlab.overlap.rewriting.matching": {
        "Bias": {"small": "source"},
        "GatherMatch": {
            "cut": "factor",
            "keep": "keep_gathered",
            "products": "matmuls",
        },
        "Skipped": {"beside_product": "next_to_matmul"},
        "SumMatch": {"cut": "factor", "products": "matmuls"},
    },
    "jaxlab.overlap.spmd.local_eval": {
        "LocalShard": {
            "cut": "sharding",
            "eqn": "producer",
            "owed": "unreduced",
            "x": "value",
        },
        "Region": {
            "compute": "run_local",
            "cuts": "shardings",
            "fetched": "fsdp_weights",
            "gives": "outputs",
            "mapped": "run",
            "moved": "resharded",
            "needs": "inputs",
            "stored": "input_shardings",
            "takers": "use_counts",
        },
    },
    "jaxlab.overlap.spmd.propagation": {
        "Body": {"given": "inputs", "made": "outputs"},
        "MeshInfo": {"typed": "explicit"},
        "Partitioning": {"total": "unreduced"},
    },
    "jaxlab.overlap.spmd.sharding_rules": {
        "ShardingRule": {"parts": "max_shards", "total": "reduction"}
    },
    "jaxlab.research.llm.client": {
        "Backend": {"ask": "request_turn"},
        "ModelFailure": {"again": "retryable", "wait": "retry_after"},
        "ReplayBackend": {"ask": "request_turn"},
    },
    "jaxlab.research.llm.context": {
        "Compaction": {"cut": "digest_end"},
        "Window": {
            "answer": "output_tokens",
            "limit": "max_chars",
            "ratio": "chars_per_token",
        },
    },
    "jaxlab.research.manager.interventions": {
        "Inbox": {
            "signals_noted": "catch_signals",
            "take": "process_messages",
            "verdict": "await_approval",
        }
    },
    "jaxlab.research.storage.state": {
        "Call": {"sent": "raw_args"},
        "Session": {
            "before": "earlier_remarks",
            "cut": "digest_end",
            "forgiven": "stuck_check_start",
        },
        "Study": {
            "asked": "approval_requests",
            "at_work": "active_seconds",
            "ratio": "chars_per_token",
            "verdicts": "approvals",
        },
    },
    "jaxlab.research.storage.workspace": {"Workspace": {"clean": "redact"}},
    "jaxlab.rl.dashboard.metrics": {
        "RunStats": {
            "begun": "record_startup",
            "course": "progress",
            "exhausted": "at_limit",
            "note": "hint",
            "stored_trajectories": "record_trajectories",
            "success": "success_rates",
            "told": "record_progress",
            "trained": "record_update",
            "word": "wait_notice",
        }
    },
    "jaxlab.rl.dashboard.routes": {"DashboardApp": {"site": "dashboard"}},
    "jaxlab.rl.dashboard.server": {
        "Dashboard": {"shown": "snapshot", "turn": "tick", "wishes": "commands"},
        "Snapshot": {"course": "progress", "figures": "stats"},
    },
    "jaxlab.rl.data_manager.database": {
        "Database": {
            "attempt": "retry",
            "patience": "retry_timeout",
            "tells": "log_retries",
            "where": "address",
        },
        "Transaction": {
            "all": "fetch_all",
            "many": "execute_many",
            "number": "transaction_id",
            "run": "execute",
        },
    },
    "jaxlab.rl.data_manager.eval_rollouts": {
        "MonitoringRollouts": {
            "begin": "start_round",
            "ended": "record_result",
            "success": "success_rates",
        }
    },
    "jaxlab.rl.data_manager.scheduler": {
        "RolloutScheduler": {"begun": "started", "newest": "latest"}
    },
    "jaxlab.rl.data_manager.store": {"Store": {"note": "log_event"}},
    "jaxlab.rl.env_cluster.host": {"EnvSlot": {"hangs": "is_hung", "meter": "timer"}},
    "jaxlab.rl.env_cluster.local_rollout": {
        "ActiveEpisode": {"job": "spec", "rewards": "total_reward"}
    },
    "jaxlab.rl.envs.desktop.display": {
        "Display": {"look": "screenshot", "tell": "run_xdotool"}
    },
    "jaxlab.rl.envs.pix.env": {"Episode": {"shown": "instructed_goal"}},
    "jaxlab.rl.envs.pix.widgets": {
        "Screen": {"look": "mark_visible"},
        "Widget": {"free": "unconstrained", "part": "type"},
    },
    "jaxlab.rl.envs.web.browser_pool": {"BrowserPool": {"shut": "shutdown"}},
    "jaxlab.rl.envs.web.cdp": {
        "Browser": {"dead": "failure"},
        "Tab": {"dead": "failure"},
    },
    "jaxlab.rl.envs.wrappers.actions": {
        "ActionDim": {"at": "interpolate", "whole": "is_integer"},
        "Controls": {
            "action": "to_action",
            "button": "button_at",
            "middle": "button_center",
            "numbers": "dims",
            "place": "pointer_dims",
            "read": "from_action",
        },
    },
    "jaxlab.rl.envs.wrappers.observations": {
        "ImageLayout": {"first": "channels_first"}
    },
    "jaxlab.rl.envs.wrappers.screen": {
        "ScreenAdapter": {
            "chosen": "selected_button",
            "gained": "inner_return",
            "over": "inner_done",
            "picture": "image_layout",
            "seen": "inner_observation",
        }
    },
    "jaxlab.rl.launch": {
        "MainLoop": {
            "engine": "backend",
            "hub": "coordinator",
            "report": "stats",
            "say": "log",
            "shown": "live_display",
            "turn": "tick",
        }
    },
    "jaxlab.rl.policies.action_formats.parsing": {
        "ActionFormat": {"picture": "model_size"}
    },
    "jaxlab.rl.policies.action_formats.types": {
        "CoordinateMap": {
            "picture": "model_size",
            "place": "to_model",
            "point": "to_screen",
        }
    },
    "jaxlab.rl.policies.pointer.action_tokens": {
        "ActionTokens": {"allowed": "argument_mask"}
    },
    "jaxlab.rl.policies.vlm.policy": {
        "VLMSpec": {
            "answer": "max_tokens",
            "end": "eos",
            "how": "preprocessing",
            "known": "vocab_size",
            "words": "instruction_offset",
        }
    },
    "jaxlab.rl.policies.vlm.prompts": {
        "PromptTemplate": {
            "after": "image_suffix",
            "before": "image_prefix",
            "between": "turn_separator",
        },
        "ResponseCodec": {
            "grammar": "action_format",
            "picture": "model_size",
            "read": "parse",
            "write": "format",
        },
    },
    "jaxlab.rl.rollout_service.router": {
        "Router": {
            "answer": "complete",
            "ask": "submit",
            "flush": "dispatch",
            "forget": "cancel",
            "join": "add_worker",
            "leave": "remove_worker",
            "loaded": "on_loaded",
            "serving": "num_serving",
        },
        "WorkerState": {"serves": "is_serving"},
    },
    "jaxlab.rl.rollout_service.worker": {
        "PolicyServer": {
            "place": "to_device",
            "read": "load_params",
            "warm": "compiled",
        }
    },
    "jaxlab.rl.runtime.coordinator": {
        "Coordinator": {
            "answers": "num_actions",
            "deaths": "env_crashes",
            "gone": "on_process_exit",
            "keeper": "store_writer",
            "last_death": "last_env_error",
            "lines": "log_lines",
            "news": "trainer_reports",
            "note": "log_event",
            "take": "take_over",
            "taken": "manual_slots",
            "trials": "monitoring",
            "utilisation": "slot_seconds",
        },
        "Counters": {"ended": "retired", "now": "live"},
        "SlotState": {"ticket": "request"},
    },
    "jaxlab.rl.runtime.progress": {
        "ProgressTracker": {"left": "eta", "now": "current", "told": "update"}
    },
    "jaxlab.rl.training.trainer": {"Trainer": {"room": "padded_size"}},
    "jaxlab.strategies.base": {
        "NoPeers": {"after": "sync", "joined": "initial_state", "turn": "data_offset"}
    },
    "jaxlab.system.channel": {
        "Channel": {"refused": "num_dropped"},
        "Codec": {"largest": "max_bytes"},
    },
    "jaxlab.training.loop.silent_corruption": {
        "ReplicaConsistencyCheck": {"after": "check", "stored": "verify_for_saving"}
    },
    "jaxlab.training.program": {
        "Program": {"copies": "strategy", "whole": "weight_shapes"}
    },
}
