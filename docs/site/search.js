// The manual's search worker. hooks.py appends it to lunr.js, and puts both in place of the theme's worker.
//
// The theme's worker takes each word as a prefix and can't stem it, so "not" finds "notebook" and "retries" misses
// "retry". This one ranks with BM25 over the stems of words, and over pairs of neighbours, which find phrases, error
// messages and names such as ctx.run. Of lunr it uses only the stemmer and the stop words.

const [SETUP, READY, QUERY, RESULT] = [0, 1, 2, 3]; // The theme's types of message.

const SATURATION = 3; // BM25's k1: the higher, the more a repeated word counts.
const LENGTH_PENALTY = 0.5; // BM25's b.
const HEADING_WEIGHT = 5; // A word in a heading counts as so many in the text.
const PAIR_WEIGHT = 0.5;
const GUESS_WEIGHT = 0.9; // For a synonym or a completion, against the word that was typed.
const PAGE_WEIGHT = 0.5; // For the page as a whole, against its best section.
const SECOND_SECTION_WEIGHT = 0.4;
const RARE_SECTIONS_MAX = 3; // A word in so few sections may be half of another.
const PAGES_MAX = 20; // A common word is on nearly all pages, and teasers take most of a search's time.
const SECTIONS_MAX = 5; // For each page.
const TEASER_WORDS = 35;
const TEASER_LEAD_WORDS = 5;

// Other systems' words, and ours. Both are searched.
const SYNONYMS = {
	activity: "step",
	actor: "object",
	auth: "authentication",
	dashboard: "ui",
	deduplicate: "duplicate",
	execution: "invocation",
	job: "invocation",
	mutex: "lock",
	postgres: "postgresql",
	revoke: "cancel",
	task: "invocation",
	terminate: "kill"
};

// Skips entities. Titles and texts arrive as escaped HTML and stay so, and nothing of a query is put into them.
const WORD = /(?<![\p{L}\p{N}])(?!(?<=&)\w+;)[\p{L}\p{N}]+/gu;

const stems = new Map(); // Each word of the manual, and its stem.
const stemOf = word => stems.get(word) ?? lunr.stemmer(new lunr.Token(word)).toString();
const wordsOf = text => text.toLowerCase().match(WORD) ?? [];
const pairsOf = terms => terms.slice(1).map((term, i) => `${terms[i]} ${term}`);
const withoutTags = html => html.replace(/<\/?code>/g, "").replace(/<[^>]*>/g, " ");
const synonyms = new Map(Object.entries(SYNONYMS).map(pair => pair.map(stemOf)));

/** Counts terms in documents, and scores the documents with BM25. */
class Index {
	counts = new Map(); // By term, and then by document.
	lengths = new Map();
	totalLength = 0;

	add(doc, terms, weight) {
		for (const term of terms) {
			if (!this.counts.has(term)) this.counts.set(term, new Map());
			const counts = this.counts.get(term);
			counts.set(doc, (counts.get(doc) ?? 0) + weight);
		}
		this.lengths.set(doc, (this.lengths.get(doc) ?? 0) + terms.length);
		this.totalLength += terms.length;
	}

	/** A clause holds the terms that one word or pair of the query stands for, and only its best term counts. */
	score(doc, clauses) {
		const relativeLength = (this.lengths.get(doc) * this.lengths.size) / this.totalLength;
		const damping = SATURATION * (1 - LENGTH_PENALTY + LENGTH_PENALTY * relativeLength);
		let sum = 0;
		for (const { terms, rarity } of clauses) {
			let best = 0;
			for (const [term, weight] of terms) {
				const count = this.counts.get(term)?.get(doc);
				if (count) best = Math.max(best, (weight * rarity * count) / (count + damping));
			}
			sum += best;
		}
		return sum;
	}
}

const pages = new Map();
const sectionIndex = new Index();
const pageIndex = new Index();
const sectionsWith = term => sectionIndex.counts.get(term)?.size ?? 0;
const contains = (section, clause) => [...clause.terms.keys()].some(term => sectionIndex.counts.get(term)?.has(section));

function setUp(docs) {
	for (const { location, title, text, boost } of docs) {
		const path = location.split("#")[0];
		if (!pages.has(path)) pages.set(path, { boost, sections: [] });
		const page = pages.get(path);
		const section = { location, title: withoutTags(title), text: withoutTags(text) };
		page.sections.push(section);
		const add = (field, weight) => {
			const words = wordsOf(field);
			for (const word of words) stems.set(word, stemOf(word));
			const terms = words.map(stemOf);
			sectionIndex.add(section, [...terms, ...pairsOf(terms)], weight);
			pageIndex.add(page, terms, weight);
		};
		add(section.title, HEADING_WEIGHT);
		add(section.text, 1);
		add(page.sections[0].title, 1); // A section need not repeat the subject of its page.
	}
}

/** Return the stems that a typed word stands for, with their weights. Only an unknown or rare word is completed. */
function meaningsOf(word) {
	const stem = stemOf(word);
	const terms = new Map();
	if (!stems.has(word) || sectionsWith(stem) <= RARE_SECTIONS_MAX) {
		for (const [known, itsStem] of stems) if (known.startsWith(word)) terms.set(itsStem, GUESS_WEIGHT);
	}
	if (synonyms.has(stem)) terms.set(synonyms.get(stem), GUESS_WEIGHT);
	return terms.set(stem, 1);
}

/** Split a name that the manual lacks, such as another system's WorkflowAlreadyStarted, into its words. */
function splitUnknown(name) {
	const isKnown = [...meaningsOf(name.toLowerCase()).keys()].some(sectionsWith);
	return isKnown ? name : name.replace(/([a-z])([A-Z])/g, "$1 $2");
}

/** A clause is as common as its commonest term: "activity" is rare in the manual, but says no more than "step". */
function newClause(terms, word) {
	const sections = Math.max(1, ...[...terms.keys()].map(sectionsWith));
	return { word, terms, rarity: Math.log(1 + sectionIndex.lengths.size / sections) };
}

function search(query) {
	const words = wordsOf(query.replace(WORD, splitUnknown));
	const keywords = words.filter(lunr.stopWordFilter);
	const clauses = [...new Set(keywords.length ? keywords : words)].map(word => newClause(meaningsOf(word), word));
	const pairs = pairsOf(words.map(stemOf)).map(pair => newClause(new Map([[pair, PAIR_WEIGHT]])));
	const scoreOf = section => {
		const coverage = clauses.filter(clause => contains(section, clause)).length / clauses.length;
		return Math.sqrt(coverage) * sectionIndex.score(section, [...clauses, ...pairs]);
	};
	const results = [...pages.values()].flatMap(page => {
		const best = page.sections.map(section => ({ section, score: scoreOf(section) })).filter(hit => hit.score > 0);
		if (!best.length) return [];
		const hits = best.sort((a, b) => b.score - a.score).slice(0, SECTIONS_MAX);
		const score = page.boost * (hits[0].score + SECOND_SECTION_WEIGHT * (hits[1]?.score ?? 0) + PAGE_WEIGHT * pageIndex.score(page, clauses));
		const [top] = page.sections; // The theme needs it for the page's title.
		if (!hits.some(hit => hit.section === top)) hits.push({ section: top, score: 0 });
		return { score, hits };
	});
	results.sort((a, b) => b.score - a.score);
	return results.slice(0, PAGES_MAX).map(({ hits }) => hits.map(hit => present(hit.section, hit.score, clauses)));
}

/** Return a result for the theme, which highlights the true `terms` on the page and lists the others as missing. */
function present(section, score, clauses) {
	const terms = {};
	for (const clause of clauses) {
		if (!contains(section, clause)) terms[clause.word] = false;
	}
	const clauseOf = word => clauses.find(clause => clause.terms.has(stemOf(word)));
	const mark = word => {
		if (!clauseOf(word.toLowerCase())) return word;
		terms[word.toLowerCase()] = true;
		return `<mark>${word}</mark>`;
	};
	const title = section.title.replace(WORD, mark);
	const text = `<p>${teaser(section.text, clauseOf).replace(WORD, mark)}</p>`;
	return { location: section.location, title, text, score, terms };
}

/** Return the first passage with the most words of the query. */
function teaser(text, clauseOf) {
	const words = text.trim().split(/\s+/);
	const matches = words.map(word => wordsOf(word).map(clauseOf).filter(Boolean));
	const starts = [0, ...matches.flatMap((found, i) => (found.length && i > TEASER_LEAD_WORDS ? i - TEASER_LEAD_WORDS : []))];
	const counts = starts.map(start => new Set(matches.slice(start, start + TEASER_WORDS).flat()).size);
	const start = starts[counts.indexOf(Math.max(...counts))];
	const end = start + TEASER_WORDS;
	return (start ? "… " : "") + words.slice(start, end).join(" ") + (end < words.length ? " …" : "");
}

addEventListener("message", ({ data: { type, data } }) => {
	if (type === SETUP) {
		setUp(data.docs);
		postMessage({ type: READY });
	} else if (type === QUERY) {
		postMessage({ type: RESULT, data: { items: search(data) } });
	}
});
