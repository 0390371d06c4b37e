// The buttons that pause and resume a whole service. Each calls `done` when its dialog has closed.
import * as api from "./api.js";
import { actionButton, commandLine, formDialog } from "./forms.js";

const button = (verb, word, explanation) => (name, done) =>
	actionButton("operate", `${word} the service…`, () =>
		formDialog({
			title: `${word} ${name}?`,
			explanation,
			confirm: word,
			command: () => commandLine("services", verb, name),
			submit: () => api.controlService(verb, name)
		}).then(done)
	);

export const pauseButton = button("pause", "Pause", "No attempt of its handlers starts until it is resumed. Calls are accepted, and wait. Running attempts are not interrupted.");
export const resumeButton = button("resume", "Resume", "The calls that wait start now, under the limits that the service had before.");
